"""The file descriptor limit and its split between files and connections."""

import resource
import sys
import threading

import pytest

from odradek._platform import raise_fd_limit
from odradek.broker.runtime.limits import (
    MAX_OPEN_SEGMENT_FILES,
    RESERVED_FDS,
    max_client_sockets,
    max_open_segment_files,
)
from odradek.broker.runtime.threads import current_thread_predicate


@pytest.mark.linux
def test_soft_limit_is_raised() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(256, soft), hard))
        assert raise_fd_limit() >= soft
        assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] >= soft
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize(
    ("limit", "files"), [(128, 40), (1024, 256), (20_000, 8976), (sys.maxsize, MAX_OPEN_SEGMENT_FILES)]
)
def test_segments_get_a_share_of_the_descriptors_within_bounds(limit: int, files: int) -> None:
    assert max_open_segment_files(limit) == files


@pytest.mark.parametrize(("limit", "expected"), [(128, 24), (1024, 1024 - 256 - 256), (1 << 20, (1 << 20) - 20_736)])
def test_descriptors_are_reserved_for_files(limit: int, expected: int) -> None:
    assert max_client_sockets(limit) == expected
    assert limit - expected >= max_open_segment_files(limit) + min(RESERVED_FDS, limit // 2)


def test_thread_predicate_is_true_only_in_creating_thread() -> None:
    is_creating_thread = current_thread_predicate()
    results = [is_creating_thread()]
    other = threading.Thread(target=lambda: results.append(is_creating_thread()))
    other.start()
    other.join()
    assert results == [True, False]
