"""Discarded state is freed without the garbage collector, which does not scan frozen objects."""

import asyncio
import gc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from odradek.broker.partition.acknowledgement import Acknowledgement
from odradek.broker.runtime.gc_tuning import gc_disabled
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages import REQUESTS
from odradek.testing import EmbeddedBroker
from odradek.testing.faults import Faults
from tests.bench import soak
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.large_requests import array_paths, build_request, counts_along, exchange, to_frame
from tests.support.harnesses.partition_host import PartitionHost

CONFIG = {
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.num.partitions": 1,
    "log.initial.task.delay.ms": 0,
    "log.retention.check.interval.ms": 100,
    "log.segment.delete.delay.ms": 0,
}


@contextmanager
def cyclic_garbage() -> Iterator[Counter[str]]:
    """Count, by class, the broker's objects that the block leaves to the garbage collector."""
    counts: Counter[str] = Counter()
    with gc_disabled():
        gc.collect()
        # The fixtures of earlier tests in this process must not become garbage during the block.
        _fixtures = [item for item in gc.get_objects() if type(item) is Faults]
        yield counts
        gc.set_debug(gc.DEBUG_SAVEALL)
        try:
            gc.collect()
            counts.update(type(item).__name__ for item in gc.garbage if type(item).__module__.startswith("odradek."))
        finally:
            gc.set_debug(0)
            gc.garbage.clear()


@pytest.mark.parametrize("dir_count", [1, 2])
def test_deleted_topics_segments_groups_and_connections_leave_no_cycles(tmp_path: Path, dir_count: int) -> None:
    log_dirs = ",".join(str(tmp_path / str(index)) for index in range(dir_count))
    with EmbeddedBroker({**CONFIG, "log.dirs": log_dirs}, in_process=True) as broker:
        host, port = broker.bootstrap_servers.split(":")
        address = host, int(port)

        def churn(cycle: int) -> None:
            topic = f"topic-{cycle}"
            with RawClient(address) as client:
                client.create_topic("retained", retention_bytes="0")
                client.create_topic(topic, 2, **list(soak.TOPICS.values())[cycle % 3])
                soak.produce_and_fetch(client, cycle, [topic])
                soak.run_transaction(client, 3 * cycle + 1 + cycle % 2, topic)  # commits or aborts
                soak.run_group(client, cycle, topic)
                soak.abandon_connections(address, topic)
                eventually(lambda: client.start_offset("retained") > 0, what="segment deletion")
                client.delete_topic(topic)
                client.delete_topic("retained")

        churn(0)  # imports the modules that are loaded on first use
        with cyclic_garbage() as counts:
            for cycle in range(1, 7):
                churn(cycle)
        assert not counts


@pytest.mark.parametrize("authorizer", ["", STANDARD_AUTHORIZER], ids=["allowed", "denied"])
def test_requests_are_not_kept_in_cycles_by_their_errors(authorizer: str) -> None:
    config = {**CONFIG, "auto.create.topics.enable": False, "authorizer.class.name": authorizer}
    with EmbeddedBroker(config, in_process=True) as broker:
        host, port = broker.bootstrap_servers.split(":")
        frames = []
        with RawClient((host, int(port))) as client:
            for key, (_, version) in client.served_versions().items():
                message_type = REQUESTS[ApiKey(key)]
                for path in array_paths(message_type, version):
                    for name in (str, "?{}".format):
                        frames.append(to_frame(build_request(message_type, counts_along(path, 5), name), version))

        def send_all() -> None:
            for frame in frames:
                with RawClient((host, int(port))) as client:
                    exchange(client, frame)

        send_all()  # imports the modules that are loaded on first use
        with cyclic_garbage() as counts:
            send_all()
        assert not counts


@pytest.mark.parametrize("is_waiting", [True, False])
async def test_append_that_waits_for_a_deleted_partition_leaves_no_cycle(tmp_path, is_waiting: bool) -> None:
    host = PartitionHost(tmp_path)
    partition = host.create("t")

    async def append() -> None:
        acknowledgement = Acknowledgement(partition, partition.log, host.recording_disk)
        asyncio.get_running_loop().call_soon(acknowledgement.fail, LookupError("the partition was deleted"))
        if not is_waiting:
            await asyncio.sleep(0)
        with pytest.raises(LookupError):
            await acknowledgement.sync(1)

    with cyclic_garbage() as counts:
        await append()
        await asyncio.sleep(0)
    assert not counts
