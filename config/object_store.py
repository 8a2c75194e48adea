"""Validation of the broker configs that select the remote tier."""

from __future__ import annotations

import os
import re

from odradek.config.errors import InvalidConfig
from odradek.config.keys.extensions import UNSUPPORTED_FEATURES
from odradek.config.resolver import ConfigResolver
from odradek.config.sources import SourcedValue
from odradek.config.validation import log_dirs_key

_ENABLE = "remote.log.storage.system.enable"
_PLUGIN = "remote.log.storage.manager.class.name"
_URL = "odradek.object.store.url"
_MAX_BYTES = "odradek.cluster.postgres.max.bytes"
_SNAPSHOT_INTERVAL = "odradek.cluster.snapshot.interval.ms"
_DELETION_DELAY = "odradek.cluster.object.deletion.delay.ms"
_URL_FORMS = "s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or file:///absolute/path"
_VALID_URL = re.compile(r"(s3|gs|az)://[\w.-]+(/(?!\.\.?(/|$))[\w.=+-]+)*/?|file://(/[^/?#\x00-\x1f]+)+/?", re.ASCII)


def check_object_store_url(url: str) -> None:
    """Check the syntax of an object store URL.

    Raises:
        InvalidConfig: The URL is invalid. The message omits it, because it may contain credentials.
    """
    if not _VALID_URL.fullmatch(url):
        raise InvalidConfig(
            f"{_URL} must be {_URL_FORMS}; pass credentials and the endpoint in environment variables such as "
            "AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL"
        )


def apply_store_defaults(resolver: ConfigResolver) -> tuple[ConfigResolver, list[str]]:
    """Return the config for a cluster's kind of store, and warnings about the settings that have no effect with it.

    A store in the database has no snapshots, because they would be inside what they protect. A dump includes the
    objects that it refers to, so an unreferenced object is kept only for the reads in progress.
    """
    if resolver.get(_URL):
        return resolver, [f"{_MAX_BYTES} is ignored because {_URL} is set"] if resolver.is_set(_MAX_BYTES) else []
    origin = f"default without {_URL}"
    values = {_DELETION_DELAY: SourcedValue("60000", origin), **resolver.static}
    is_ignored = resolver.is_set(_SNAPSHOT_INTERVAL) and resolver.get(_SNAPSHOT_INTERVAL) > 0
    warnings = [f"{_SNAPSHOT_INTERVAL} is ignored without {_URL}; back up PostgreSQL instead"] if is_ignored else []
    return ConfigResolver({**values, _SNAPSHOT_INTERVAL: SourcedValue("0", origin)}), warnings


def check_tiered_storage(resolver: ConfigResolver) -> list[str]:
    """Check that tiered storage has an object store, and that no mode depends on a Java plugin.

    Returns:
        Warnings for the operator.

    Raises:
        InvalidConfig: The URL is missing or invalid, or there is a plugin that the operator has not agreed to ignore.
    """
    if url := resolver.get(_URL):
        check_object_store_url(url)
    if not (resolver.is_clustered or resolver.get(_ENABLE)):
        return [f"{_URL} is ignored because {_ENABLE} is false"] if url else []
    if resolver.get(_PLUGIN) is None:
        if not (url or resolver.is_clustered):
            raise InvalidConfig(f"{_ENABLE} requires {_URL}: {_URL_FORMS}")
        return _check_outside_log_dirs(url or "", resolver)
    reason = f"{_PLUGIN} is set, but {UNSUPPORTED_FEATURES['tiered-storage']}"
    if "tiered-storage" not in resolver.get("odradek.allow.unsupported"):
        raise InvalidConfig(
            f"{reason}; replace it with {_URL} if the plugin has stored nothing, or add tiered-storage to "
            "odradek.allow.unsupported"
        )
    return [
        reason if url or resolver.is_clustered else f"{reason}; without {_URL}, all new records stay on local disks"
    ]


def _check_outside_log_dirs(url: str, resolver: ConfigResolver) -> list[str]:
    """Return a warning for a file:// store inside a log directory."""
    if not url.startswith("file://"):
        return []
    root = os.path.abspath(url.removeprefix("file://"))
    return [
        f"{_URL} is inside the log directory {log_dir} and would be lost with it; move the store to another disk"
        for log_dir in map(os.path.abspath, resolver.get(log_dirs_key(resolver)))
        if os.path.commonpath([root, log_dir]) == log_dir
    ]
