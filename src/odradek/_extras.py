"""The extras of pyproject.toml, and the error for a feature whose extra is not installed (ADR 38)."""

from __future__ import annotations

import operator
import re
import sys
from functools import cache

EXTRAS = {
    "cluster": {"asyncpg": "asyncpg>=0.32,<0.33", "msgspec": "msgspec>=0.23"},
    "schemas": {
        "avro": "avro>=1.12.2,<1.13",
        "fastavro": "fastavro>=1.14,<2",
        "google.type": "googleapis-common-protos>=1.76",
        "grpc_tools": "grpcio-tools>=1.81.2,<2",
        "jsonschema": "jsonschema>=4.26,<5",
        "google.protobuf": "protobuf>=6.33.5",
        "referencing": "referencing>=0.37",
    },
    "security": {
        "cryptography": "cryptography>=50.0.2,<52",
        "jks": "purejks==1.0.0",
        "pyasn1": "pyasn1>=0.6.5",
        "jwt": "pyjwt>=2.15.1,<3",
        "OpenSSL": "pyopenssl>=26.5.1,<27",
    },
    "telemetry": {"opentelemetry.proto": "opentelemetry-proto>=1.39", "google.protobuf": "protobuf>=6.33.5"},
    "tiered": {"obstore": "obstore>=0.12"},
}
"""The modules that the features of each extra import, and the requirement that provides each module."""
_COMPARISONS = {">=": operator.ge, "==": operator.eq, "<": operator.lt}


class MissingExtra(ImportError):
    """A feature needs libraries that are not installed. The message is one line and ends with the install command."""


def require_extras(**features: str) -> None:
    """Check that extras are installed in supported versions, without loading their libraries.

    Args:
        **features: For each extra, the feature that needs it, as in `security="TLS"`.

    Raises:
        MissingExtra: At least one is missing. The command in the message installs all that are missing.
    """
    missing = {
        extra: name
        for extra, name in features.items()
        if not all(_is_installed(module) and _is_supported(line) for module, line in EXTRAS[extra].items())
    }
    if missing:
        raise MissingExtra(describe_missing_extras(**missing))


def describe_missing_extras(**features: str) -> str:
    """Return the message of MissingExtra. The arguments are those of `require_extras`."""
    import shlex

    # The command lists the libraries. Given Odradek's own name, an installer could resolve a conflict by replacing
    # Odradek with an unrelated package of that name from an index. uv creates environments without pip.
    python = shlex.quote(sys.executable)
    command = f"{python} -m pip install" if _is_installed("pip") else f"uv pip install --python {python}"
    names, extras = " and ".join(features.values()), ",".join(sorted(features))
    requirements = shlex.join(sorted({line for extra in features for line in EXTRAS[extra].values()}))
    return f"the libraries for {names} (extra: {extras}) are missing or incompatible; run: {command} {requirements}"


@cache
def _is_supported(requirement: str) -> bool:
    """Return False if the installed version is known to be out of bounds. Installers do not remember extras."""
    from glob import glob

    name = re.split("[<=>]", requirement)[0].replace("-", "_")
    # The directory name has the version. Importing importlib.metadata would slow down startup.
    for entry in (entry for directory in sys.path for entry in glob("*.dist-info", root_dir=directory)):
        project, _, version = entry.lower().partition("-")
        if project == name:
            bounds = re.findall(r"([<=>]+)([\d.]+)", requirement)
            return all(_COMPARISONS[sign](_parse_version(version), _parse_version(bound)) for sign, bound in bounds)
    return True


def _parse_version(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def _is_installed(module: str) -> bool:
    from importlib.util import find_spec

    try:
        return find_spec(module) is not None
    except ModuleNotFoundError:  # its parent package is missing
        return False
    except OSError:  # out of file descriptors, for example, which the import will report if it persists
        return True
