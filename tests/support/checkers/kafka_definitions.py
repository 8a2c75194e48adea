"""Compares Odradek's APIs, message schemas, error codes, config keys and features with those in Kafka's jars.

`make compare-kafka` runs this module. Both sides are reduced to named items with text attributes, such as the item
`topic config segment.ms` with the attribute `default`. The item of a field is `message FetchRequest.topics`.
"""

from __future__ import annotations

import json
import os
import pkgutil
import re
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from fnmatch import fnmatchcase
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from odradek.broker.api.routes import ROUTES
from odradek.broker.metadata.features import SUPPORTED_FEATURES
from odradek.config.keys import BROKER_KEYS, CLIENT_METRICS_KEYS, GROUP_KEYS, TOPIC_KEYS
from odradek.protocol import messages, stored
from odradek.protocol.api_keys import CONTROLLER_ONLY_APIS, EXTENSION_APIS, NEVER_FLEXIBLE
from odradek.protocol.codec.primitives import ArrayType, WireType
from odradek.protocol.codec.schema import field_specs
from odradek.protocol.errors import ErrorCode
from odradek.protocol.uuids import ZERO_UUID
from tests.support.services import java

PROGRAM = Path(__file__).parents[1] / "jvm" / "KafkaDefinitions.java"
COMPATIBILITY_PAGE = Path(__file__).resolve().parents[3] / "docs" / "reference" / "compatibility.md"
HEADING = "## Differences in definitions"

Definitions = dict[str, dict[str, str]]
"""Attributes by item."""


class Difference(NamedTuple):
    """An attribute that differs, or an item that one side lacks. On the page, `subject` may have wildcards."""

    subject: str
    kafka: str
    odradek: str

    def covers(self, other: Difference) -> bool:
        """Return whether this row of the compatibility page lists a difference."""
        return fnmatchcase(other.subject, self.subject) and (self.kafka, self.odradek) == (other.kafka, other.odradek)

    def __str__(self) -> str:
        return f"| `{self.subject}` | {self.kafka} | {self.odradek} |"


def read_kafka_definitions(class_path: str) -> Definitions:
    """Read the message schemas in Kafka's jars, and run a Java program for the other definitions."""
    definitions: Definitions = {}
    command = ["java", *java.TOOL_OPTIONS, *java.QUIET, "-cp", class_path, str(PROGRAM)]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=java.TIMEOUT_S).stdout
    for line in output.splitlines():
        item, attribute, value = line.split("\t")
        definitions.setdefault(item, {})[attribute] = value
    schemas = [schema for schema in _read_schemas(class_path) if schema["validVersions"] != "none"]
    listeners = {schema["apiKey"]: schema["listeners"] for schema in schemas if schema["type"] == "request"}
    for schema in schemas:
        item, versions = f"message {schema['name']}", _parse_versions(schema["validVersions"])
        if schema["type"] == "request":
            api = {"key": str(schema["apiKey"]), "listeners": ",".join(sorted(schema["listeners"]))}
            if "broker" in schema["listeners"]:
                api["versions"] = _format_versions(versions[:-1] if schema.get("latestVersionUnstable") else versions)
            definitions[f"api {_to_snake_case(schema['name'].removesuffix('Request')).upper()}"] = api
        if schema["type"] in ("request", "response") and "broker" not in listeners[schema["apiKey"]]:
            continue
        definitions[item] = {
            "id": str(schema.get("apiKey", "none")),
            "versions": _format_versions(versions),
            "flexible versions": _format_versions(_parse_versions(schema["flexibleVersions"], versions), versions),
        }
        structs = {struct["name"]: struct["fields"] for struct in schema.get("commonStructs", ())}
        _add_kafka_fields(definitions, item, schema["fields"], versions, structs)
    return definitions


def _read_schemas(class_path: str) -> Iterator[dict[str, Any]]:
    for path in class_path.split(os.pathsep):
        if Path(path).name.startswith("kafka") and not Path(path).name.startswith("kafka-streams"):
            with zipfile.ZipFile(path) as jar:
                for name in jar.namelist():
                    if re.search(r"(^|/)(message|metadata)/\w+\.json$", name):
                        yield json.loads(re.sub(r"(?m)^\s*//.*$", "", jar.read(name).decode()))


def _add_kafka_fields(
    definitions: Definitions, parent: str, fields: list[dict[str, Any]], within: range, structs: dict[str, Any]
) -> None:
    previous = "nothing"
    for field in fields:
        if not (versions := _parse_versions(field.get("versions") or field["taggedVersions"], within)):
            continue
        name, element = _to_snake_case(field["name"]), field["type"].removeprefix("[]")
        children = field.get("fields", structs.get(element))
        default = field.get("default")  # for Kafka's generator, only the string "null" means null
        default = "" if default is None else default if isinstance(default, str) else json.dumps(default)
        if element.startswith(("int", "uint")) and default not in ("", "null"):
            default = str(int(default, 0))
        definitions[f"{parent}.{name}"] = {
            "type": field["type"] if children is None else field["type"].replace(element, "struct"),
            "versions": _format_versions(versions, within),
            "nullable versions": _format_versions(
                _parse_versions(field.get("nullableVersions", "none"), versions), versions
            ),
            "default": _format_default(default),
            "position": f"tag {field['tag']}" if "tag" in field else f"after {previous}",
        }
        previous = previous if "tag" in field else name
        _add_kafka_fields(definitions, f"{parent}.{name}", children or [], versions, structs)


def read_odradek_definitions() -> Definitions:
    """Collect the same definitions from Odradek's tables and message classes."""
    definitions: Definitions = {}
    for key in CONTROLLER_ONLY_APIS:
        definitions[f"api {key.name}"] = {"key": str(key.value), "listeners": "controller"}
    for key, route in ROUTES.items():
        definitions[f"api {key.name}"] = {
            "key": str(key.value),
            "listeners": "broker,controller" if route.is_on_controller else "broker",
            "versions": f"{max(route.min_version, route.reject_below_version)}-{route.max_version}",
        }
    for message in _find_message_classes():
        item, versions = f"message {message.__name__}", range(message.MIN_VERSION, message.MAX_VERSION + 1)
        definitions[item] = {
            "id": str(getattr(message, "API_KEY", getattr(message, "RECORD_TYPE", "none"))),
            "versions": _format_versions(versions),
            "flexible versions": _format_versions(_clamp(versions, message.FLEXIBLE_SINCE), versions),
        }
        _add_odradek_fields(definitions, item, message, versions)
    for error in ErrorCode:
        definitions[f"error {error.name}"] = {"code": str(error.value), "retriable": str(error.retriable).lower()}
    for keys in (BROKER_KEYS, TOPIC_KEYS, GROUP_KEYS, CLIENT_METRICS_KEYS):
        for config in keys.values():
            definitions[f"{config.scope} config {config.name}"] = {
                "type": config.type.name,
                "default": "null" if config.default_text is None else config.default_text,
                "internal": str(config.internal).lower(),
                **({"update mode": config.update_mode} if keys is BROKER_KEYS else {}),
            }
    for feature in SUPPORTED_FEATURES:
        definitions[f"feature {feature.name}"] = {"levels": f"{feature.min_level}-{feature.max_level}"}
    return definitions


def _find_message_classes() -> Iterator[Any]:
    skipped_apis = CONTROLLER_ONLY_APIS | EXTENSION_APIS
    for package in (messages, stored):
        for module in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
            for value in vars(import_module(module.name)).values():
                if hasattr(value, "MAX_VERSION") and getattr(value, "API_KEY", None) not in skipped_apis:
                    yield value


def _add_odradek_fields(definitions: Definitions, parent: str, struct: type, within: range) -> None:
    previous = "nothing"
    for name, spec in field_specs(struct).items():
        if not (versions := _clamp(within, spec.since, spec.until)):
            continue
        prefix, element = ("[]", spec.codec.element) if isinstance(spec.codec, ArrayType) else ("", spec.codec)
        default = spec.make_default()
        if default is None or isinstance(default, bool):
            default = json.dumps(default)
        elif not isinstance(default, (int, float, str)) and (not isinstance(default, bytes) or default == ZERO_UUID):
            default = ""
        definitions[f"{parent}.{name}"] = {
            "type": prefix + (element.name if isinstance(element, WireType) else "struct"),
            "versions": _format_versions(versions, within),
            "nullable versions": _format_versions(_clamp(versions, spec.nullable_since), versions),
            "default": _format_default(default.hex() if isinstance(default, bytes) else str(default)),
            "position": f"after {previous}" if spec.tag is None else f"tag {spec.tag}",
        }
        previous = name if spec.tag is None else previous
        if not isinstance(element, WireType):
            _add_odradek_fields(definitions, f"{parent}.{name}", element, versions)


def _to_snake_case(name: str) -> str:
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name).lower()


def _clamp(versions: range, lowest: int, highest: int = NEVER_FLEXIBLE) -> range:
    return range(max(versions.start, lowest), min(versions.stop, highest + 1))


def _parse_versions(text: str, within: range = range(NEVER_FLEXIBLE)) -> range:
    """Parse `none`, `3`, `3-5` or `3+`."""
    if text == "none":
        return range(0)
    bounds = text.replace("+", f"-{NEVER_FLEXIBLE}").split("-")
    return _clamp(within, int(bounds[0]), int(bounds[-1]))


def _format_versions(versions: range, within: range = range(0)) -> str:
    """Write `3+` for a range that ends with the enclosing one, so that a new version does not affect every field."""
    if not versions:
        return "none"
    return f"{versions[0]}+" if versions.stop == within.stop else f"{versions[0]}-{versions[-1]}"


def _format_default(text: str) -> str:
    """Normalize a default value, so that an explicit zero value of any type equals an omitted default."""
    return "zero" if text in ("", "0", "0.0", "false") else text


def compare(kafka: Definitions, odradek: Definitions) -> list[Difference]:
    """List the differences. The fields of a message or struct that one side lacks are not listed separately."""
    differences = []
    unmatched = kafka.keys() ^ odradek.keys()
    for item in sorted(kafka.keys() | odradek.keys()):
        if item not in unmatched:
            for attribute in sorted(kafka[item].keys() | odradek[item].keys()):
                theirs, ours = (side[item].get(attribute, "absent") or "empty" for side in (kafka, odradek))
                if theirs != ours:
                    differences.append(Difference(f"{item}: {attribute}", theirs, ours))
        elif not (item.startswith("message ") and item.rpartition(".")[0] in unmatched):
            differences.append(Difference(item, *(("present", "absent") if item in kafka else ("absent", "present"))))
    return differences


def read_listed_differences() -> list[Difference]:
    """Read the table of the compatibility page. A row may have several subjects."""
    section = COMPATIBILITY_PAGE.read_text(encoding="utf-8").partition(f"\n{HEADING}\n")[2].partition("\n#")[0]
    return [
        Difference(subject, kafka, odradek)
        for subjects, kafka, odradek in re.findall(r"(?m)^\| (`.*?`) \| (.*?) \| (.*?) \|", section)
        for subject in re.findall(r"`(.*?)`", subjects)
    ]


def find_mismatches(differences: list[Difference], listed: list[Difference]) -> list[str]:
    """Describe the differences that are not listed, and the listed ones that do not exist."""
    return [
        *(f"not listed: {found}" for found in differences if not any(row.covers(found) for row in listed)),
        *(f"listed, but not found: {row}" for row in listed if not any(map(row.covers, differences))),
    ]


def main(class_path_file: str) -> int:
    """Print the differences from the jars in a class path file. Return 1 if the compatibility page disagrees."""
    kafka = read_kafka_definitions(Path(class_path_file).read_text(encoding="utf-8").strip())
    differences, listed = compare(kafka, read_odradek_definitions()), read_listed_differences()
    print("Each row has a subject, its value in Kafka and its value in Odradek.")
    for row in listed:
        if any(map(row.covers, differences)):
            print(f"listed: {row}")
    mismatches = find_mismatches(differences, listed)
    print(
        *mismatches,
        f"Compared {len(kafka)} items; {len(mismatches)} disagree with {COMPATIBILITY_PAGE.name}.",
        sep="\n",
    )
    return 1 if mismatches else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
