"""Mirror topics on running brokers: what clients may do, and gaps in every kind of storage."""

import json
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_mirror import MirrorOperation
from tests.integration.cluster.test_migration import migrate
from tests.support.brokers import log_dirs
from tests.support.brokers.mirrors import MirrorAdmin
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import tiered_properties, wait_until_remote_only
from tests.support.clients import admin, cli
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.share_queue import ACCEPT, ShareSessionClient, join_share_group, set_group_configs
from tests.support.clients.transactional_producer import RawProducer, stable_offset, write_marker
from tests.support.formats import batches
from tests.support.formats.mirror_batches import TRANSACTIONAL, data_batch, marker_batch, producer_batch
from tests.support.harnesses.clocks import now_ms

SETTINGS = {"log.retention.ms": "-1", "transaction.state.log.num.partitions": "1", "offsets.topic.num.partitions": "1"}
FIRST, LAST = 2**33, 2**40
SEGMENTS = {
    FIRST: data_batch(FIRST) + producer_batch(FIRST + 10, attributes=TRANSACTIONAL),
    LAST: data_batch(LAST) + marker_batch(LAST + 5) + producer_batch(LAST + 9, attributes=TRANSACTIONAL),
}
DATA, END = b"".join(SEGMENTS.values()), LAST + 10


@pytest.fixture
def source(broker_factory) -> BrokerProcess:
    """A broker whose topic `t` is not compacted, but has gaps and an open transaction."""
    broker = broker_factory(SETTINGS)
    with broker.connect() as client:
        client.create_topic("t")
    broker.kill()
    for base_offset, data in SEGMENTS.items():
        (broker.data_directory / "t-0" / f"{base_offset:020}.log").write_bytes(data)
    broker.start()
    return broker


def copy(source: BrokerProcess, bootstrap: str) -> MirrorAdmin:
    mirror = MirrorAdmin(bootstrap, "m").create(source.bootstrap, "t")
    mirror.wait_until_copied("t", END)
    return mirror


def promote(mirror: MirrorAdmin) -> None:
    mirror.alter(MirrorOperation.FORCE_PROMOTE)
    mirror.wait_for("t", state="STOPPED")
    mirror.alter(MirrorOperation.DELETE)


def check_promoted(client: RawClient) -> None:
    eventually(lambda: client.fetch_all("t").startswith(DATA))
    assert client.append("t", producer_batch(0, producer_epoch=0)) == END + 1
    assert stable_offset(client, "t") == END + 2


def find_epoch_end(client: RawClient, epoch: int) -> int:
    partitions = [{"partition": 0, "current_leader_epoch": -1, "leader_epoch": epoch}]
    response = client.request("offset_for_leader_epoch", 2, topics=[{"topic": "t", "partitions": partitions}])
    return response.topics[0].partitions[0].end_offset


def test_topic_is_read_only_and_keeps_its_epochs_until_promoted(source, broker_factory):
    broker = broker_factory(SETTINGS)
    mirror = copy(source, broker.bootstrap)
    broker.restart()
    with broker.connect() as client:
        assert admin.alter_configs(client, "t", {}).error_code == 0
        assert {
            client.produce("t", batches.from_values("v")).error_code,
            admin.delete_records(client, "t", 1).error_code,
            write_marker(client, "t", 7, 3, commit=True),
            *RawProducer(client, "id").init().add_partitions("t", 0),
        } == {ErrorCode.POLICY_VIOLATION}
        for change in ("--delete-config=mirror.name", "--add-config=mirror.promotion.epoch=1"):
            cli.run_expecting_error("configs", "--alter", "--topic=t", change, bootstrap=broker.bootstrap)
        cli.run_expecting_error("topics", "--create", "--topic=u", "--config=mirror.name=m", bootstrap=broker.bootstrap)
        cli.run_expecting_error("topics", "--alter", "--topic=t", "--partitions=2", bootstrap=broker.bootstrap)
        assert client.list_offset("t", -1).leader_epoch == 0
        assert find_epoch_end(client, 0) == find_epoch_end(client, 1) == END

        promote(mirror)
        assert find_epoch_end(client, 0) == find_epoch_end(client, 1) == END
        assert find_epoch_end(client, client.list_offset("t", -1).leader_epoch) == END + 1
        assert not [key for key in admin.describe_configs(client, "t") if key.startswith("mirror.")]
        assert admin.alter_configs(client, "t", {}).error_code == 0
        check_promoted(client)
        cli.run("topics", "--alter", "--topic=t", "--partitions=2", bootstrap=broker.bootstrap)
        retried = data_batch(0, timestamp=now_ms(), producer_id=7, producer_epoch=0, base_sequence=0)
        assert client.append("t", retried, 1) == 0
    broker.kill()
    broker.start()
    with broker.connect() as client:
        assert client.append("t", retried, 1) == 0  # an added partition has no copied batches
    broker.stop()
    cli.run("verify", "--jobs=1", str(broker.data_directory))


def test_a_share_group_reads_a_chain_of_mirrors(source, broker_factory):
    settings = SETTINGS | {"share.coordinator.state.topic.num.partitions": "1"}
    middle, last = broker_factory(SETTINGS), broker_factory(settings)
    first_mirror, second_mirror = copy(source, middle.bootstrap), copy(middle, last.bootstrap)
    set_group_configs(last, "g", auto_offset_reset="earliest", assignment_interval_ms=0)
    with last.connect() as client, ShareSessionClient(last, "g", "t") as consumer:
        join_share_group(client, "g", "t")
        promote(first_mirror)
        middle.restart()
        with middle.connect() as producer:
            check_promoted(producer)
        second_mirror.wait_until_copied("t", END + 2)
        received, acquired = [], ()

        def receive_all() -> bool:
            nonlocal acquired
            acquired = consumer.poll(*[(first, final, ACCEPT) for first, final, _ in acquired]).acquired
            received.extend(consumer.received_offsets())
            return END + 1 in received

        eventually(receive_all)
        assert sorted(set(received) - {LAST + 5, END}) == [FIRST, FIRST + 10, LAST, LAST + 9, END + 1]


def test_gaps_survive_a_move_and_tiering(source, broker_factory, tmp_path):
    directories = log_dirs.new_directories(tmp_path, 2)
    broker = broker_factory(SETTINGS | log_dirs.log_dirs(*directories) | tiered_properties(tmp_path / "store"))
    with source.connect() as client:
        admin.set_configs(client, "t", file_delete_delay_ms="0")  # the mirror topic follows the source's value
    mirror = copy(source, broker.bootstrap)
    with broker.connect() as client:
        for directory in directories:
            assert log_dirs.move(client, directory, "t") == 0
            log_dirs.wait_until_only_in(client, directory, "t")
        admin.set_configs(client, "t", remote_storage_enable="true", local_retention_bytes="1")
    wait_until_remote_only(broker, "t", FIRST)
    promote(mirror)
    wait_until_remote_only(broker, "t", LAST)
    broker.kill()
    broker.start()
    with broker.connect() as client:
        check_promoted(client)
    broker.stop()
    cli.run("verify", "--jobs=1", *map(str, directories))


@pytest.mark.full
def test_gaps_survive_a_lost_cluster_disk_and_an_export(source, broker_factory, cluster_factory):
    cluster = cluster_factory(SETTINGS, size=1)
    promote(copy(source, cluster.bootstrap))
    cli.run("cluster", "verify", str(cluster[1].properties_path))
    cluster.kill(wipe=True)
    cluster.start()
    with cluster.connect_to_leader("t") as client:
        check_promoted(client)
    cluster[1].stop()
    cli.run("cluster", "verify", "--download", str(cluster[1].properties_path))
    target = broker_factory(SETTINGS, start=False)
    result = migrate("export", target, cluster)
    assert result.returncode == 0, result
    cli.run("verify", "--jobs=1", str(target.data_directory))
    target.start()
    with target.connect() as client:
        eventually(lambda: client.fetch_all("t").startswith(DATA))


def test_registry_serves_mirrored_schemas_but_rejects_changes(broker_factory):
    def call(url: str, body: object = None) -> object:
        data = None if body is None else json.dumps(body).encode()
        try:
            with urlopen(Request(url, data, {"Content-Type": "application/json"}), timeout=60) as response:
                return json.load(response)
        except HTTPError as error:
            with error:
                return error.code

    brokers = [broker_factory(SETTINGS, start=False) for _ in range(2)]
    source_url, url = [broker.enable_schema_registry() for broker in brokers]
    for broker in brokers:
        broker.start()
    assert call(f"{source_url}/subjects/a/versions", {"schema": '"int"'})["id"] == 1
    mirror = MirrorAdmin(brokers[1].bootstrap, "m").create(brokers[0].bootstrap, "_schemas")
    mirror.wait_for("_schemas")
    eventually(lambda: call(f"{url}/subjects") == ["a"])
    mirror.alter(MirrorOperation.RECOPY, topics="_schemas")
    call(f"{source_url}/subjects/b/versions", {"schema": '"long"'})
    eventually(lambda: call(f"{url}/subjects") == ["a", "b"])
    assert call(f"{url}/subjects/c/versions", {"schema": '"string"'}) == 422


def test_preflight_warns_if_the_source_is_the_destination(broker_factory):
    broker = broker_factory(SETTINGS)
    configs = {"bootstrap.servers": broker.bootstrap, "mirror.topics.include": ".*"}
    response = MirrorAdmin(broker.bootstrap, "m").alter(MirrorOperation.CREATE, configs=configs, validate_only=True)
    assert any("bootstrap.servers" in warning for warning in response.warnings)
