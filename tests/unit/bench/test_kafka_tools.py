"""Tests for strict parsing of the output of Kafka's performance tools."""

import pytest

from tests.bench.kafka.tools import ConsumerSummary, PerfToolError, parse_consumed, parse_produced

STEADY_STATE_SUMMARY = (
    "850 steady state records sent, 42500.0 records/sec (41.50 MB/sec), 3.10 ms avg latency, 9.00 ms max latency, "
    "3 ms 50th, 5 ms 95th, 7 ms 99th, 9 ms 99.9th.\n"
)
TOTAL_SUMMARY = (
    "1000 records sent, 10000.5 records/sec (9.77 MB/sec), 12.00 ms avg latency, 200.00 ms max latency, "
    "4 ms 50th, 50 ms 95th, 100 ms 99th, 200 ms 99.9th.\n"
)
PROGRESS_LINE = "400 records sent, 80.0 records/sec (0.08 MB/sec), 1.0 ms avg latency, 2.0 ms max latency.\n"
CONSUMER_SUMMARY = (
    "2026-01-01 00:00:00:000, 2026-01-01 00:00:01:000, 0.9766, 0.9766, 1000, 1000.0, 100, 900, 1.0851, 1111.1111\n"
)


def test_steady_state_is_used_with_warm_up() -> None:
    produced = parse_produced(PROGRESS_LINE + STEADY_STATE_SUMMARY + TOTAL_SUMMARY, count=1000, warm_up=150)
    assert produced == (850, 42500.0, 3.1, 3.0, 7.0)


def test_total_is_used_without_warm_up() -> None:
    assert parse_produced(PROGRESS_LINE + TOTAL_SUMMARY, count=1000, warm_up=0) == (1000, 10000.5, 12.0, 4.0, 100.0)


def test_unacknowledged_record_fails() -> None:
    with pytest.raises(PerfToolError, match="1000 of 1001"):
        parse_produced(STEADY_STATE_SUMMARY + TOTAL_SUMMARY, count=1001, warm_up=150)


@pytest.mark.parametrize(
    "text", ["", PROGRESS_LINE, TOTAL_SUMMARY], ids=["empty output", "progress line only", "no steady state"]
)
def test_missing_summary_fails(text: str) -> None:
    with pytest.raises(PerfToolError, match="no summary"):
        parse_produced(text, count=1000, warm_up=150)


def test_consumer_rate_excludes_rebalance_time() -> None:
    assert parse_consumed(CONSUMER_SUMMARY, count=1000) == [ConsumerSummary(1000, 1111.1111)]


def test_multiple_consumer_summaries_are_parsed() -> None:
    assert len(parse_consumed(CONSUMER_SUMMARY * 3, count=1000)) == 3


@pytest.mark.parametrize("count", [999, 1001])
def test_wrong_consumed_count_fails(count: int) -> None:
    with pytest.raises(PerfToolError, match=f"1000 of {count}"):
        parse_consumed(CONSUMER_SUMMARY, count=count)


def test_warning_is_not_parsed_as_summary() -> None:
    with pytest.raises(PerfToolError):
        parse_consumed("WARNING: Exiting before consuming the expected number of messages\n", count=1000)
