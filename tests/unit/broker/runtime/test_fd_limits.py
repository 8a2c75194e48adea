"""The file descriptor limit and its split between files and connections."""

import resource
import sys
import threading

import pytest

from odradek._platform import raise_fd_limit
from odradek.broker.runtime.limits import (
    MAX_OPEN_SEGMENTS,
    RESERVED_FDS,
    current_thread_predicate,
    first_reserved_fd,
    max_open_segments,
)
from odradek.storage.segment.open_files import FILES_PER_SEGMENT


def test_soft_limit_is_raised() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(256, soft), hard))
        assert raise_fd_limit() >= soft
        assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] >= soft
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize(
    ("limit", "segments"), [(128, 8), (1024, 51), (65_536, 3276), (sys.maxsize, MAX_OPEN_SEGMENTS)]
)
def test_segments_get_a_quarter_of_the_descriptors_within_bounds(limit: int, segments: int) -> None:
    assert max_open_segments(limit) == segments


@pytest.mark.parametrize(("limit", "expected"), [(128, 56), (1024, 1024 - 255 - 256), (1 << 20, (1 << 20) - 20_736)])
def test_descriptors_are_reserved_for_files(limit: int, expected: int) -> None:
    assert first_reserved_fd(limit) == expected
    assert limit - expected >= max_open_segments(limit) * FILES_PER_SEGMENT + min(RESERVED_FDS, limit // 4)


def test_thread_predicate_is_true_only_in_creating_thread() -> None:
    is_creating_thread = current_thread_predicate()
    results = [is_creating_thread()]
    other = threading.Thread(target=lambda: results.append(is_creating_thread()))
    other.start()
    other.join()
    assert results == [True, False]
