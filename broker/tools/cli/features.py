"""`odradek features`: describe and change feature levels, like kafka-features.sh."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence

from odradek import __version__
from odradek.broker.client.client import ClusterClient
from odradek.broker.metadata.controller.features import UpgradeType
from odradek.broker.metadata.features import (
    METADATA_VERSION,
    METADATA_VERSION_NAMES,
    default_levels,
    parse_release_version,
)
from odradek.broker.tools.cli.client_options import add_connection_options, add_controller_option, open_client
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser, check_mutually_exclusive, parse_key_values
from odradek.broker.tools.cli.output import print_json, print_lines
from odradek.protocol.messages.api_versions import ApiVersionsRequest, ApiVersionsResponse
from odradek.protocol.messages.update_features import FeatureUpdateKey, UpdateFeaturesRequest

MAX_LEVEL = 32_767


def run(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    parser = CommandParser("features", "Describe, upgrade, downgrade or disable features.")
    parser.add_argument("action", choices=("describe", "upgrade", "downgrade", "disable"), help="what to do")
    add_connection_options(parser)
    add_controller_option(parser)
    parser.add_argument(
        "--release-version", metavar="VERSION", help="set all features to the levels of a Kafka release, such as 4.4"
    )
    parser.add_argument(
        "--feature", action="append", metavar="NAME=LEVEL", help="a feature (only NAME for disable); may be repeated"
    )
    parser.add_argument("--unsafe", action="store_true", help="request a downgrade even if it may lose metadata")
    parser.add_argument("--dry-run", action="store_true", help="only validate the change")
    options = parser.parse_args(arguments)
    check_mutually_exclusive(parser, options, "release-version", "feature")
    levels = {} if options.action == "describe" else _parse_levels(options)
    with open_client(options) as client:
        if options.action == "describe":
            _describe(client, as_json=options.json)
            return 0
        if options.action == "downgrade" and options.release_version is not None:
            # A feature can be below the release's default, and a downgrade to a higher level fails the whole request.
            current = _finalized_levels(_request_features(client))
            levels = {
                name: level
                for name, level in levels.items()
                if name == METADATA_VERSION or level <= current.get(name, 0)
            }
        _update(client, levels, options)
    return 0


def _parse_levels(options: Namespace) -> dict[str, int]:
    """Return the requested level by feature name."""
    if options.release_version is not None and options.action != "disable":
        try:
            levels = default_levels(parse_release_version(options.release_version))
        except ValueError as error:
            raise CommandError(str(error)) from None
        return {name: level for name, level in levels.items() if level or options.action == "downgrade"}
    if not options.feature:
        raise CommandError(f"You must specify at least one feature to {options.action}")
    if options.action == "disable":
        return dict.fromkeys(options.feature, 0)
    texts = parse_key_values("--feature", options.feature)
    if not all(text.isdecimal() and int(text) <= MAX_LEVEL for text in texts.values()):
        raise CommandError(f"the level of a --feature must be a number from 0 to {MAX_LEVEL}")
    return {name: int(text) for name, text in texts.items()}


def _request_features(client: ClusterClient) -> ApiVersionsResponse:
    request = ApiVersionsRequest(client_software_name="odradek", client_software_version=__version__)
    response: ApiVersionsResponse = client.request(request)
    return response


def _finalized_levels(response: ApiVersionsResponse) -> dict[str, int]:
    return {feature.name: feature.max_version_level for feature in response.finalized_features}


def _describe(client: ClusterClient, *, as_json: bool) -> None:
    response = _request_features(client)
    finalized, epoch = _finalized_levels(response), response.finalized_features_epoch
    features = {
        feature.name: {
            "supportedMinVersion": feature.min_version,
            "supportedMaxVersion": feature.max_version,
            "finalizedVersionLevel": finalized.get(feature.name, 0),
        }
        for feature in sorted(response.supported_features, key=lambda feature: feature.name)
    }
    if as_json:
        print_json({"epoch": epoch, "features": features})
        return
    for name, levels in features.items():
        names = METADATA_VERSION_NAMES if name == METADATA_VERSION else {}
        columns = [f"{key[0].upper()}{key[1:]}: {names.get(level, level):<15}" for key, level in levels.items()]
        print_lines(["  ".join([f"Feature: {name:<40}", *columns, f"Epoch: {epoch}"])])


def _update(client: ClusterClient, levels: dict[str, int], options: Namespace) -> None:
    downgrade_type = UpgradeType.UNSAFE_DOWNGRADE if options.unsafe else UpgradeType.SAFE_DOWNGRADE
    upgrade_type = UpgradeType.UPGRADE if options.action == "upgrade" else downgrade_type
    updates = [
        FeatureUpdateKey(feature=name, max_version_level=level, upgrade_type=int(upgrade_type))
        for name, level in sorted(levels.items())
    ]
    response = client.request(UpdateFeaturesRequest(feature_updates=updates, validate_only=options.dry_run))
    for result in (response, *response.results):  # before Kafka 4.0, each feature succeeds or fails by itself
        if result.error_code:
            raise CommandError(f"Could not {options.action} the features. {result.error_message}")
    if options.json:
        print_json({"dryRun": options.dry_run, "features": levels})
        return
    verb = "can be" if options.dry_run else "was"
    for name, level in sorted(levels.items()):
        print_lines([f"{name} {verb} {options.action}d" + ("." if options.action == "disable" else f" to {level}.")])
