"""The randomized workload against a cluster, in rounds that each have their own topics and history."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.brokers.cluster import TIMEOUT_S, Cluster
from tests.support.checkers.history.clients.confluent import start_transactional_producer
from tests.support.checkers.history.logs import read_to_the_end
from tests.support.checkers.history.model import FinalLog, History
from tests.support.checkers.history.nemesis import Fault, Nemesis
from tests.support.checkers.history.transform_driver import exactly_once_violations
from tests.support.checkers.history.workload import ActorSpec, Workload
from tests.support.clients.raw_client import eventually
from tests.support.formats import batches

PARTITION_COUNT = 3
EXPIRING_TOPIC = "expiring"
"""Is shared by all rounds. Retention deletes its records, so only its acknowledgements are checked."""
PROGRESS_TIMEOUT_S = 90.0


class ClusterWorkload(Workload):
    """An idempotent and a transactional producer, a transformer and two groups, all with librdkafka.

    Another producer sends raw requests, because librdkafka does not support transaction version 2.

    Attributes:
        topic_ids: The ids of the checked topics, by name.
    """

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self._cluster = cluster
        source, target, compacted = (f"{directory.name}-{role}" for role in ("source", "target", "compacted"))
        self._source, self._target, self._compacted = source, target, compacted
        self.topic_ids: dict[str, bytes] = {}

        def spec(name: str, kind: str, *topics: str, **settings: object) -> ActorSpec:
            counts = dict.fromkeys(topics, PARTITION_COUNT)
            return ActorSpec(name, kind, {"topics": counts, "max_sleep_s": 0.2, **settings})

        everything = (source, target, compacted)
        specs = [
            spec("once", "once", source, compacted, EXPIRING_TOPIC, codec="lz4", debug_log=str(directory / "once.log")),
            # Compaction would remove aborted records, which the checker expects in the final log.
            spec("transactions", "transactions", source, EXPIRING_TOPIC, is_transactional=True, max_sleep_s=0.1),
            spec("implicit", "implicit", source, EXPIRING_TOPIC, is_transactional=True, offsets_topic=source),
            spec(
                *("transform", "transform", source),
                group="transform",
                is_committed=True,
                target=target,
                max_transaction_records=300,
            ),
            *(
                spec(name, "consumer", *everything, group=name, is_only_member=True, is_committed=level, protocol=kind)
                for name, level, kind in (("committed", True, "consumer"), ("uncommitted", False, "classic"))
            ),
        ]
        super().__init__(cluster.bootstrap, directory, specs, dict.fromkeys(everything, PARTITION_COUNT))

    def _create_topics(self) -> None:
        for topic in self._topics:
            # Remote segments are merged only within segment.ms.
            configs = {"cleanup_policy": "compact"} if topic == self._compacted else {"segment_ms": "3600000"}
            self.topic_ids[topic] = self._cluster.create_topic(topic, PARTITION_COUNT, replication_factor=3, **configs)

    def wait_for_progress(self) -> None:
        """Wait until every client has completed a new operation and every partition has acknowledged a new write."""
        journals = self._directory / "journals"
        positions = {path: path.stat().st_size for path in journals.iterdir()}
        waiting: set[object] = {*self._specs, *self._partitions}
        started: dict[str, Any] = {}  # value or transaction -> the partition written

        def read_events(path: Path) -> Iterator[dict[str, Any]]:
            with path.open("rb") as journal:
                journal.seek(positions.setdefault(path, 0))
                for line in journal:
                    if line.endswith(b"\n"):
                        positions[path] += len(line)
                        if line.startswith(b"{"):  # the first position may be within a line
                            yield json.loads(line)

        deadline_s = time.monotonic() + PROGRESS_TIMEOUT_S
        while waiting:
            if time.monotonic() > deadline_s:
                raise AssertionError(f"no progress of {waiting}: {self._diagnostics()}")
            time.sleep(0.1)
            self._supervise()
            for path in journals.iterdir():
                spec = self._specs[path.stem]
                goal = {"once": "written", "consumer": "read", "counters": "advanced"}.get(spec.kind, "committed")
                for entry in read_events(path):
                    event, key = entry["event"], entry.get("value") or entry.get("transaction", "")
                    if event in ("writing", "began"):
                        started[key] = tuple(entry.get("partition", ()))
                    elif event == "written":
                        waiting.discard(started.get(key))
                    if event == goal and (event in ("read", "advanced") or key in started):
                        waiting.discard(spec.name)

    def _end_transactions(self, transactional_ids: list[str]) -> None:
        for name in transactional_ids:
            start_transactional_producer(self._bootstrap, name)
        self._wait_until_stable(self._source)

        def is_transformed() -> bool:
            self._supervise()
            partitions = [partition for partition in self._partitions if partition[0] != self._compacted]
            logs = read_to_the_end(self._bootstrap, partitions, is_committed=True)
            return 0 not in self._transform_violations(logs).values()

        eventually(is_transformed, timeout_s=PROGRESS_TIMEOUT_S, interval_s=0.5, what="every input is transformed")
        self._wait_until_stable(self._target)

    def _wait_until_stable(self, topic: str) -> None:
        def is_stable(index: int) -> bool:
            with self._cluster.connect_to_leader(topic, index) as client:
                stable, end = (client.list_offset(topic, -1, index, isolation=level) for level in (1, 0))
            return stable.error_code == end.error_code == 0 and stable.offset == end.offset

        eventually(
            lambda: all(map(is_stable, range(PARTITION_COUNT))),
            timeout_s=TIMEOUT_S,
            interval_s=0.1,
            what=f"every transaction in {topic} has ended",
        )

    def _transform_violations(self, logs: list[FinalLog]) -> dict[str, int]:
        sources = (log for log in logs if log.is_committed and log.partition[0] == self._source)
        return exactly_once_violations(logs, (value for log in sources for _, value in log.records), self._target)

    def _check_history(self, history: History) -> None:
        """Also assert that each committed input was transformed exactly once, and that idempotence never failed."""
        self.stats.update(f"epoch bumps by {'client' if own else 'broker'}" for own in history.epoch_bumps.values())
        for partition in {write.partition for write in history.writes if write.resent_in} & {*self._partitions}:
            with self._cluster.connect_routing() as client:
                for batch in batches.parse(client.fetch_all(*partition)):
                    epoch = batch.producer_id, batch.producer_epoch
                    history.epoch_starts.setdefault((partition, epoch), batch.base_offset)
        super()._check_history(history)
        assert not self.stats["fatal errors: once"], "the idempotent producer had a fatal error"
        assert not (violations := self._transform_violations(self._logs)), f"not transformed exactly once: {violations}"


def create_expiring_topic(cluster: Cluster) -> None:
    """Create the topic that all rounds share."""
    cluster.create_topic(EXPIRING_TOPIC, PARTITION_COUNT, replication_factor=3, retention_ms="5000")


def run_round(
    nemesis: Nemesis, directory: Path, steps: Iterable[Sequence[Fault]], report: Callable[[str], None] = print
) -> ClusterWorkload:
    """Run new clients on new topics, inject the steps, and assert progress after each and safety at the end.

    Args:
        nemesis: The cluster, which must have the expiring topic.
        directory: Is created for the journals. Its name is the prefix of the topics.
        steps: The faults.
        report: Receives one line per step.

    Returns:
        The finished workload.
    """
    directory.mkdir()
    with closing(ClusterWorkload(nemesis.cluster, directory)) as workload:
        workload.start()
        nemesis.topic_ids = list(workload.topic_ids.values())
        workload.wait_for_progress()
        for step in steps:
            description, start_s = ", ".join(map(str, step)), time.monotonic()
            try:
                nemesis.inject(step)
                repaired_s = time.monotonic()
                workload.wait_for_progress()
            except AssertionError as failure:
                failure.add_note(f"after {description}; logged errors: {nemesis.cluster.logged_errors()}")
                raise
            report(f"{description}: {repaired_s - start_s:.1f} s, progress after {time.monotonic() - repaired_s:.1f} s")
        workload.finish()
    workload.check()
    nemesis.check_brokers()
    return workload
