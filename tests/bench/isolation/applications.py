"""Ordinary applications that run for months. All of their requests must succeed."""

from tests.bench.isolation.run import Run
from tests.support.clients import long_running


def flink(run: Run) -> None:
    with run.measure("a week of Flink checkpoints"):
        long_running.run_flink_checkpoints([run.broker], long_running.CHECKPOINTS_PER_WEEK)


def producers(run: Run) -> None:
    run.connect().create_topic("events")
    with run.measure("a day of two new producers per second"):
        long_running.run_short_lived_producers(run.broker, "events", long_running.PRODUCERS_PER_DAY)


def segments(run: Run) -> None:
    run.connect().create_topic("hourly", **long_running.HOURLY_SEGMENTS)
    with run.measure("a hundred days of hourly segments"):
        long_running.write_hourly_records(run.broker, "hourly", long_running.HOURS_PER_HUNDRED_DAYS)
