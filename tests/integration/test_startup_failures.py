"""A failed startup leaves the log directories unchanged."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from odradek.broker.metadata.serde import build_data_batch
from odradek.protocol.stored.cluster import FeatureLevelRecord
from odradek.storage.segment.names import SNAPSHOT_SUFFIX
from tests.integration.conftest import address
from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_reference_run
from tests.support.clients.raw_client import RawClient
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka does not guarantee this")

EXIT_TIMEOUT_S = 15
METADATA = "__cluster_metadata-0"
FIRST_LOG = f"{0:020}.log"
UNSUPPORTED_LEVEL = 99

ConfigOverrides = dict[str, str]
"""Extra broker configs for the failing startup."""


def convert_to_zookeeper_layout(log_dir: Path) -> ConfigOverrides:
    """Imitate a ZooKeeper-mode directory, which has no metadata log and no directory.id."""
    shutil.rmtree(log_dir / METADATA)
    (log_dir / "bootstrap.checkpoint").unlink()
    meta_properties = dict(line.split("=") for line in (log_dir / "meta.properties").read_text().split())
    lines = [
        "#",
        "version=0",
        f"broker.id={meta_properties['node.id']}",
        f"cluster.id={meta_properties['cluster.id']}",
        "",
    ]
    (log_dir / "meta.properties").write_text("\n".join(lines))
    return {}


def remove_metadata(log_dir: Path) -> ConfigOverrides:
    shutil.rmtree(log_dir / METADATA)
    return {}


def empty_metadata_log(log_dir: Path) -> ConfigOverrides:
    (log_dir / METADATA / FIRST_LOG).unlink()
    return {}


def corrupt_metadata(log_dir: Path) -> ConfigOverrides:
    path = log_dir / METADATA / FIRST_LOG
    data = bytearray(path.read_bytes())
    data[200] ^= 0xFF
    path.write_bytes(data)
    return {}


def raise_metadata_version(log_dir: Path) -> ConfigOverrides:
    """Imitate a newer broker that upgraded metadata.version and shut down."""
    (snapshot,) = (log_dir / METADATA).glob(f"*{SNAPSHOT_SUFFIX}")
    end_offset = int(snapshot.stem)
    record = FeatureLevelRecord(name="metadata.version", feature_level=UNSUPPORTED_LEVEL)
    with (log_dir / METADATA / FIRST_LOG).open("ab") as log:
        log.write(build_data_batch([record], metadata_version=30, base_offset=end_offset, epoch=1, timestamp_ms=1))
    snapshot.rename(snapshot.with_name(f"{end_offset + 1:020}{SNAPSHOT_SUFFIX}"))
    return {}


def change_node_id(log_dir: Path) -> ConfigOverrides:
    return {"node.id": "7"}


def duplicate_partition(log_dir: Path) -> ConfigOverrides:
    """Add a log directory that has no directory.id and contains a copy of a partition."""
    older = log_dir.with_name("older")
    shutil.copytree(log_dir / "t-0", older / "t-0")
    lines = (log_dir / "meta.properties").read_text().splitlines(keepends=True)
    (older / "meta.properties").write_text("".join(line for line in lines if not line.startswith("directory.id")))
    return {"log.dirs": f"{log_dir},{older}", "metadata.log.dir": str(log_dir)}


def read_files(root: Path) -> dict[str, bytes]:
    """Return the contents of every file except lock files."""
    return {str(path): path.read_bytes() for path in root.rglob("*") if path.is_file() and path.name != ".lock"}


@contextmanager
def occupied_port() -> Iterator[ConfigOverrides]:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        yield {"listeners": f"PLAINTEXT://127.0.0.1:{taken.getsockname()[1]}"}


STARTUP_FAILURES: dict[str, Callable[[Path], ConfigOverrides]] = {
    "has no topic metadata": convert_to_zookeeper_layout,
    "but log.dirs contain partition logs": remove_metadata,
    "holds no records": empty_metadata_log,
    "is corrupt at byte": corrupt_metadata,
    f"metadata.version {UNSUPPORTED_LEVEL}": raise_metadata_version,
    "belongs to node.id 1": change_node_id,
    "Duplicate log directories": duplicate_partition,
}


def check_startup_fails(broker: BrokerProcess, root: Path, changes: ConfigOverrides, expected_message: str) -> None:
    before, original_properties = read_files(root), dict(broker.properties)
    broker.properties |= changes
    broker.launch()
    assert broker.wait(timeout_s=EXIT_TIMEOUT_S) == 1
    assert expected_message in broker.log_text()
    after = read_files(root)
    assert {path for path in before | after if before.get(path) != after.get(path)} == set(), expected_message
    broker.properties = original_properties
    broker.log_path.write_text("")  # discard the expected errors


def test_failed_startup_modifies_no_files(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    root = tmp_path / "disks"
    log_dir = root / "home"
    broker = broker_factory({"log.dirs": str(log_dir)})
    with RawClient(address(broker)) as client:
        client.create_topic("t")
        client.produce("t", batches.from_values("kept"))
    broker.stop()
    saved = tmp_path / "saved"
    shutil.copytree(root, saved)
    for expected_message, change in STARTUP_FAILURES.items():
        check_startup_fails(broker, root, change(log_dir), expected_message)
        shutil.rmtree(root)
        shutil.copytree(saved, root)
    with occupied_port() as changes:
        check_startup_fails(broker, root, changes, "cannot bind")
    broker.start()
    assert "clean=True" in broker.log_text(), "a failed startup must preserve the clean shutdown marker"
