"""Every acknowledged request of a pipeline survives a power failure, whichever unsynced writes are lost."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from odradek.broker.api.produce.delayed import DelayedProduce
from odradek.config.views import LogConfig
from tests.support.harnesses.gated_io import GatedExecutors
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.harnesses.produce_pipeline import ProduceServer, produce, read_values
from tests.support.runner.sweeps import sized
from tests.support.sim.crash_fs import CrashFS

VALUES = [b"%03d" % number * 100 for number in range(30)]


def recover_values(directory: Path) -> list[bytes]:
    host = PartitionHost(directory)
    host.publish_initial_image({"t": 1}, epoch=1)
    values = read_values(host.manager.get("t", 0).log)
    host.logs.close(clean=False)
    return values


@pytest.mark.parametrize("preallocate", [False, True])
@pytest.mark.parametrize("acks", [-1, 1])
async def test_power_failure_with_five_requests_in_flight(
    tmp_path: Path, rng: random.Random, acks: int, preallocate: bool
) -> None:
    disk, image = tmp_path / "disk", tmp_path / "image"
    disk.mkdir()
    fs = CrashFS(str(disk), direct_block_bytes=512)
    server = ProduceServer(PartitionHost(disk, executors=GatedExecutors(), fs=fs))
    partition = server.host.create("t", config=LogConfig(flush_messages=1, segment_bytes=4096, preallocate=preallocate))
    peer = server.connect()
    while (acknowledged := len(peer.results)) < len(VALUES):
        for value in VALUES[peer.request_count : acknowledged + 5]:
            await peer.exchange(produce("t", value=value, acks=acks))
        assert sum(isinstance(each, DelayedProduce) for each in partition.acknowledgement.waiters) == min(
            5, len(VALUES) - acknowledged
        )
        rng.shuffle(server.executors.waiting)
        server.executors.release()
        await peer.exchange()
        for _ in range(sized(1, full=4)):
            fs.write_crash_image(str(image), rng.getrandbits(32))
            recovered = recover_values(image)
            assert recovered == VALUES[: len(recovered)]
            assert len(recovered) >= max(len(peer.results), partition.log.high_watermark)
    assert peer.results == [(0, offset) for offset in range(len(VALUES))]
    await server.close()
    server.executors.open()
    await server.host.disk.close()
    server.host.logs.close(clean=False)
