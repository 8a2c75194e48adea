"""The rate limit for log messages."""

import pytest

from odradek.storage.env.log_rate_limiter import LogRateLimiter


@pytest.mark.parametrize(("burst", "expected"), [(1, [0, 10, 25]), (2, [0, 1, 10, 19, 25, 34])])
def test_each_key_may_log_a_burst_per_interval(burst: int, expected: list[int]) -> None:
    limiter = LogRateLimiter(10, burst)
    for key in "ab":
        assert [now for now in (0, 1, 9, 10, 19, 25, 34) if limiter.allow(now, key)] == expected
