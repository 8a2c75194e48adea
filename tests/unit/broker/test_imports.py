"""Optional modules are imported on first use, not at startup."""

import subprocess
import sys

LAZY_MODULES = (
    # Never loaded, so that `odradek serve` cannot inject faults.
    "odradek.testing",
    # Loaded by the first HTTP connection, telemetry push and progress bar.
    "tornado",
    "google.protobuf",
    "opentelemetry",
    "tqdm",
    # Loaded by the first scrape. prometheus_client imports a web server and a mail parser.
    "prometheus_client",
    "http.server",
    "email",
    "odradek.broker.monitoring.lag.collector",
    "odradek.broker.monitoring.collectors.registry",
    # Loaded only in a cluster, and by commands.
    "odradek.broker.client.requests",
    # Loaded by the first console request.
    "odradek.broker.web.console.pages",
    "jinja2",
    "jmespath",
    "html",
    # Loaded only with TLS, SASL or an authorizer.
    "odradek.broker.monitoring.collectors.security",
    "odradek.broker.web.access",
    "odradek.broker.monitoring.security",
    # Loaded by the first batch or regular expression that needs them.
    "snappy",
    "lz4",
    "zlib_ng",
    "zstandard",
    "re2",
    # Loaded for the first share group.
    "odradek.broker.api.groups.share",
    "odradek.broker.coordinator.group.share",
    "odradek.broker.share",
    # Loaded once `__share_group_state` exists.
    "odradek.broker.coordinator.share.shard",
    "odradek.protocol.stored.share_state",
    # Loaded only with a schema registry.
    "odradek.broker.api.produce.schema_id_cache",
    "odradek.broker.schemas.formats",
    "odradek.broker.schemas.process",
    # Loaded for the first mirror.
    "odradek.broker.mirror",
    "odradek.protocol.messages.alter_mirror",
    # Only the C extension is loaded, without its package.
    "crc32c",
    "importlib.metadata",
)


def test_startup_does_not_import_lazy_modules():
    code = "import sys, odradek.broker.server.main; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert not set(LAZY_MODULES) & set(loaded.stdout.split())
