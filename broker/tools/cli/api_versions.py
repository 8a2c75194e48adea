"""`odradek api-versions`: the equivalent of kafka-broker-api-versions.sh."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from odradek.broker.client.cluster import BrokerNode
from odradek.broker.client.connection_state import find_latest_version
from odradek.broker.client.errors import BrokerConnectionError
from odradek.broker.tools.cli.client_options import add_connection_options, open_client
from odradek.broker.tools.cli.options import CommandParser
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.protocol.api_keys import CONTROLLER_ONLY_APIS, EXTENSION_APIS, ApiKey

ApiVersionRanges = dict[int, tuple[int, int]]


def run(arguments: Sequence[str]) -> int:
    """Print the API versions of every broker. Return 1 if any broker is unreachable."""
    parser = CommandParser("api-versions", "List the API versions supported by each broker.")
    add_connection_options(parser)
    options = parser.parse_args(arguments)
    results = []
    status = 0
    with open_client(options) as client:
        for _, broker in sorted(client.fetch_metadata([]).brokers.items()):
            try:
                api_versions = client.connection(broker.id).api_versions
            except BrokerConnectionError as failure:
                status = 1
                results.append(
                    {"broker": broker.id, "host": broker.host, "port": broker.port, "error": failure.message}
                )
                if not options.json:
                    print(f"{_format_node(broker)} -> ERROR: {failure.message}")
                continue
            if options.json:
                results.append(_as_json(broker, api_versions))
            else:
                print_lines(_as_text(broker, api_versions))
    if options.json:
        print_json({"brokers": results})
    return status


def _format_node(broker: BrokerNode) -> str:
    rack = "null" if broker.rack is None else broker.rack
    return f"{broker} (id: {broker.id} rack: {rack} isFenced: false)"


def _api_name(key: int) -> str:
    """Return an API's name as Kafka prints it."""
    names = {int(api): api.name for api in ApiKey}
    return "".join(word.capitalize() for word in names[key].split("_")) if key in names else f"UNKNOWN({key})"


def _as_text(broker: BrokerNode, api_versions: ApiVersionRanges) -> Iterator[str]:
    keys = sorted({*api_versions, *(int(key) for key in ApiKey if key not in CONTROLLER_ONLY_APIS | EXTENSION_APIS)})
    yield f"{_format_node(broker)} -> ("
    for key in keys:
        comma = "" if key == keys[-1] else ","
        yield f"\t{_api_name(key)}({key}): {_format_version_range(key, api_versions)}{comma}"
    yield ")"


def _format_version_range(key: int, api_versions: ApiVersionRanges) -> str:
    if key not in api_versions:
        return "UNSUPPORTED"
    min_version, max_version = api_versions[key]
    versions = f"{min_version}" if min_version == max_version else f"{min_version} to {max_version}"
    usable_version = find_latest_version(key, min_version, max_version)
    return (
        f"{versions} [usable: {usable_version}]"
        if usable_version is not None
        else f"{versions} [unusable: node too new]"
    )


def _as_json(broker: BrokerNode, api_versions: ApiVersionRanges) -> dict[str, Any]:
    return {
        "broker": broker.id,
        "host": broker.host,
        "port": broker.port,
        "apis": [
            {
                "key": key,
                "name": _api_name(key),
                "minVersion": min_version,
                "maxVersion": max_version,
                "usable": find_latest_version(key, min_version, max_version),
            }
            for key, (min_version, max_version) in sorted(api_versions.items())
        ],
    }
