"""Startup with an object store that is misconfigured or unavailable."""

import shutil
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerFactory, BrokerProcess, BrokerStartupError
from tests.support.brokers.tiered import (
    create_tiered_topic,
    fill_segments,
    store_directory,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.proxies import Fault, HttpProxy
from tests.support.services.seaweedfs import SECRET_KEY, S3Location

WRONG_SECRET = "wrong-secret-key"
READY = "object store ready"


def start_and_fail(broker: BrokerProcess) -> str:
    """Return the one line that explains why the broker exits."""
    with pytest.raises(BrokerStartupError, match="status 1"):
        for _ in range(5):  # on a loaded machine, startup may stop waiting before the store's response arrives
            broker.start()
            assert "object store is not responding" in broker.log_text()
            broker.kill()
    [line] = [line for line in broker.log_text().splitlines() if line.startswith("odradek:")]
    assert not broker.logged_errors()
    assert SECRET_KEY not in broker.log_text() and WRONG_SECRET not in broker.log_text()
    return line


def move_first_segment_to_store(broker: BrokerProcess) -> None:
    with RawClient((broker.host, broker.port)) as client:
        create_tiered_topic(client, "t")
        wait_until_remote_only(broker, "t", fill_segments(client, "t", 1))


def test_prefix_of_another_cluster_stops_startup(broker_factory: BrokerFactory, tmp_path: Path):
    properties = tiered_properties((tmp_path / "new" / "store").as_uri())
    owner = broker_factory(properties | {"odradek.cluster.id": "the-owner"})
    eventually(lambda: READY in owner.log_text())
    line = start_and_fail(broker_factory(properties, start=False))
    assert "the-owner" in line and "odradek restore" in line


def test_unmounted_store_is_left_alone_until_it_is_mounted(broker_factory: BrokerFactory, tmp_path: Path):
    broker = broker_factory(tiered_properties(tmp_path / "store"))
    move_first_segment_to_store(broker)
    broker.stop()
    root = store_directory(broker)
    unmounted = shutil.move(root, tmp_path / "unmounted")
    root.mkdir()
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        end_offset = fill_segments(client, "t", 1)
        eventually(lambda: "cannot copy segment" in broker.log_text() and "mounted" in broker.log_text())
        assert not list(root.iterdir())
        Path(unmounted).replace(root)
        wait_until_remote_only(broker, "t", end_offset - 1)
        eventually(lambda: client.fetch("t", 0).records)


@pytest.mark.parametrize(
    ("bucket", "variables", "text"),
    [
        ("no-such-bucket", {}, "bucket does not exist"),
        (None, {"AWS_SECRET_ACCESS_KEY": WRONG_SECRET}, "credentials"),
        (None, {"AWS_ACCESS_KEY_ID": "unknown"}, "credentials"),
        (None, {"AWS_ENDPOINT_URL": f"http://user:{WRONG_SECRET}@127.0.0.1"}, "AWS_ENDPOINT_URL"),
    ],
)
def test_rejection_stops_startup(
    broker_factory: BrokerFactory, s3_location: S3Location, bucket: str | None, variables: dict[str, str], text: str
):
    location = s3_location._replace(bucket=bucket or s3_location.bucket)
    broker = broker_factory(tiered_properties(location.url), environment=location.environment | variables, start=False)
    assert text in start_and_fail(broker)


def test_broker_with_remote_segments_starts_with_wrong_credentials(s3_location: S3Location, tmp_path: Path):
    broker = BrokerProcess(tmp_path, tiered_properties(s3_location.url), environment=s3_location.environment)
    try:
        broker.start()
        move_first_segment_to_store(broker)
        broker.stop()
        broker.environment["AWS_SECRET_ACCESS_KEY"] = WRONG_SECRET
        broker.start()
        with RawClient((broker.host, broker.port)) as client:
            assert client.fetch("t", fill_segments(client, "t", 1)).records
            assert client.start_offset("t") == 0
        eventually(lambda: any("credentials" in line for line in broker.logged_errors()))
        assert broker.stop() == 0
    finally:
        broker.close()
    assert WRONG_SECRET not in broker.log_text() and "Traceback" not in broker.log_text()


@pytest.mark.parametrize("fault", [Fault.TIMEOUT, Fault.UNAVAILABLE], ids=lambda fault: fault.name)
def test_unavailable_store_is_claimed_later(
    broker_factory: BrokerFactory, s3_location: S3Location, fault_proxy: HttpProxy, fault: Fault
):
    fault_proxy.fail_requests(fault)
    environment = s3_location._replace(endpoint=fault_proxy.endpoint).environment
    broker = broker_factory(tiered_properties(s3_location.url), environment=environment)
    eventually(lambda: any("WARN" in line and "object store" in line for line in broker.log_text().splitlines()))
    with RawClient((broker.host, broker.port)) as client:
        create_tiered_topic(client, "t")
        end_offset = fill_segments(client, "t", 1)
    assert not s3_location.list_keys()
    fault_proxy.heal()
    wait_until_remote_only(broker, "t", end_offset)
