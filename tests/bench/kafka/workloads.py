"""The workload registry, grouped by session type.

Order matters within a session, because later workloads read the topics that earlier ones wrote.
"""

import dataclasses
from collections.abc import Callable, Mapping

from tests.bench.harness.brokers import IMMEDIATE_DELETION
from tests.bench.harness.logs import CLEANER_PROPERTIES
from tests.bench.kafka import (
    apis,
    compaction,
    consume,
    offsets,
    partitions,
    produce,
    published,
    restarts,
    small_requests,
    tail,
    traffic,
)
from tests.bench.kafka.session import Session

Workload = Callable[[Session, str], None]


@dataclasses.dataclass(frozen=True, slots=True)
class SessionType:
    """The workloads and broker config for one type of session."""

    workloads: Mapping[str, Workload]
    prefix: str = ""
    tuned: bool = False
    warms_up: bool = False
    properties: Mapping[str, str] = dataclasses.field(default_factory=dict)
    max_rounds: int = 1_000


@dataclasses.dataclass(frozen=True, slots=True)
class PairedSessionType:
    """Workloads that alternate between two long-running brokers. `warm_up` receives the selected workloads' names."""

    workloads: Mapping[str, Workload]
    properties: Mapping[str, str]
    warm_up: Callable[[Session, list[str]], None]


def _warm_up_cleaner(session: Session, selected: list[str]) -> None:
    if any(name.endswith("compaction") for name in selected):
        compaction.run_varied(session, "warm-up")


PAIRED_SESSION_TYPES = {
    "traffic": PairedSessionType(dict.fromkeys(traffic.WORKLOADS, traffic.run), IMMEDIATE_DELETION, traffic.warm_up),
    "apis": PairedSessionType(dict.fromkeys(apis.WORKLOADS, apis.run), {}, apis.warm_up),
    "maintenance": PairedSessionType(
        {
            "varied-compaction": compaction.run_varied,
            "many-keys-compaction": lambda session, name: compaction.run_varied(session, name, records_per_key=2),
            "offsets-load": offsets.run,
        },
        {**IMMEDIATE_DELETION, **CLEANER_PROPERTIES},
        _warm_up_cleaner,
    ),
}
_PAIRED = [name for session_type in PAIRED_SESSION_TYPES.values() for name in session_type.workloads]


def _main() -> dict[str, Workload]:
    return {
        **dict.fromkeys(produce.WORKLOADS, produce.run),
        **dict.fromkeys(consume.SOURCE_TOPICS, consume.warm),
        "memory": consume.memory,
        "groups-10": consume.groups,
        "consume-1k-cold": consume.cold,
        "rate-java": produce.run_fixed_rate,
        "rate-raw": small_requests.fixed_rate,
        **dict.fromkeys(small_requests.IN_FLIGHT, small_requests.one_in_flight),
        "tail-50": tail.run,
        "idle-5k": small_requests.idle_connections,
        "recovery": restarts.recovery,
        "clean": restarts.clean,
    }


_TUNED = ("produce-1k", "produce-100b", "consume-1k", "rate-raw", "one-in-flight-1", "one-in-flight-64")

SESSION_TYPES = {
    "main": SessionType(_main(), warms_up=True),
    "compaction": SessionType({"compaction": compaction.run}, properties=CLEANER_PROPERTIES, max_rounds=3),
    "partitions": SessionType({"partitions": partitions.run}, max_rounds=3),
    "tuned": SessionType(
        {name: _main()[name] for name in _TUNED}, prefix="tuned-", tuned=True, warms_up=True, max_rounds=3
    ),
}

BARE = "bare"
"""The comparison with the baseline server."""

_SURVEY = [
    *_PAIRED,
    *(session_type.prefix + name for session_type in SESSION_TYPES.values() for name in session_type.workloads),
    BARE,
]
NAMES = [*published.KEYS, *_SURVEY]

GROUPS = {
    **{name: list(session_type.workloads) for name, session_type in PAIRED_SESSION_TYPES.items()},
    "targets": [*_PAIRED, BARE],
    "survey": _SURVEY,
    "main": list(_main()),
}
"""Names for groups of workloads that have no common prefix."""
