"""Tests of the signal to a disk's worker thread."""

import os
import threading

import pytest

from odradek.storage.env.wakeup import Wakeup


def test_signals_never_block_and_are_received_before_the_close() -> None:
    wakeup = Wakeup()
    assert wakeup.receive(0)
    for _ in range(100_000):  # more than a pipe holds
        wakeup.send()
    wakeup.close()
    wakeup.send()
    assert wakeup.receive(None)
    while wakeup.receive(None):
        pass


@pytest.mark.linux
def test_worker_is_restricted_to_one_cpu_only_while_it_is_awaited() -> None:
    wakeup = Wakeup()
    worker = threading.Thread(target=lambda: list(iter(lambda: wakeup.receive(None), False)), daemon=True)
    worker.start()
    wakeup.worker_id = worker.native_id
    wakeup.send(lambda: False)
    assert len(os.sched_getaffinity(worker.native_id)) == 1
    wakeup.send()
    assert os.sched_getaffinity(worker.native_id) == os.sched_getaffinity(0)
    wakeup.close()
    worker.join()
