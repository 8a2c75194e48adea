"""A cluster has no anomalies under any kind of fault, and the checker finds some if fencing is disabled.

`make soak-cluster` runs the same workload for much longer.
"""

from __future__ import annotations

import random
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.brokers.cluster import TIMEOUT_S, ClusterFactory
from tests.support.checkers.history.checker import AnomalyKind, find_anomalies
from tests.support.checkers.history.cluster_workload import create_expiring_topic, run_round
from tests.support.checkers.history.journal import Journal, load_history
from tests.support.checkers.history.logs import read_final_logs
from tests.support.checkers.history.nemesis import FAULT_KINDS, KINDS_WITHOUT_BUCKET, open_nemesis, plan_steps
from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually
from tests.support.formats import batches

DISABLE_FENCING = "CREATE OR REPLACE FUNCTION odradek.lock_writer(writer bigint) RETURNS void LANGUAGE sql AS ''"
BLOCK_HEARTBEATS = """
    ALTER FUNCTION odradek.heartbeat RENAME TO unblocked_heartbeat;
    CREATE FUNCTION odradek.heartbeat(writer bigint, floor bigint, failing boolean, probes bigint)
    RETURNS SETOF odradek.members LANGUAGE plpgsql AS $$
    BEGIN
        IF writer = {writer_id} THEN
            RAISE EXCEPTION 'blocked' USING ERRCODE = 'query_canceled';
        END IF;
        RETURN QUERY SELECT * FROM odradek.unblocked_heartbeat(writer, floor, failing, probes);
    END $$
"""
"""Makes a zombie: its session expires and it does not find out, but its commits still reach the database."""
HIDE_METADATA = """
    ALTER TABLE odradek.metadata_log RENAME TO unfiltered_metadata_log;
    CREATE VIEW odradek.metadata_log AS SELECT * FROM odradek.unfiltered_metadata_log
    WHERE current_setting('application_name') <> 'odradek-{node_id} metadata'
"""
"""Keeps the zombie from reading about its successor if a notification arrives during one of its heartbeat attempts."""


@pytest.mark.external
@pytest.mark.timeout(900)
@pytest.mark.parametrize("store", ["s3", pytest.param("database", marks=pytest.mark.full)])
def test_every_kind_of_fault_leaves_no_anomalies(
    tmp_path: Path, request: pytest.FixtureRequest, rng: random.Random, store: str
) -> None:
    s3 = request.getfixturevalue("s3_location") if store == "s3" else None
    kinds = list(FAULT_KINDS) if s3 else KINDS_WITHOUT_BUCKET
    with open_nemesis(tmp_path, s3) as nemesis:
        create_expiring_topic(nemesis.cluster)
        workload = run_round(nemesis, tmp_path / "round", plan_steps(kinds, rng, max_overlap=3))
    print(dict(workload.stats))
    assert nemesis.stats.keys() == set(kinds)
    assert not nemesis.cluster.logged_errors()


@pytest.mark.parametrize(
    ("is_fencing", "expected"), [(True, set()), (False, {AnomalyKind.LOST_WRITE, AnomalyKind.INCONSISTENT_OFFSET})]
)
def test_zombie_leader_causes_anomalies_only_without_fencing(
    cluster_factory: ClusterFactory, tmp_path: Path, is_fencing: bool, expected: set[AnomalyKind]
) -> None:
    # Without background work, only the commit of a produce request can tell the zombie that it is fenced.
    hour_ms = "3600000"
    cluster = cluster_factory(
        {
            "auto.leader.rebalance.enable": "false",
            "odradek.cluster.offload.interval.ms": hour_ms,
            "odradek.cluster.maintenance.interval.ms": hour_ms,
        },
        size=2,
    )
    cluster.create_topic("a")
    journal = Journal(tmp_path / "journal", "test")

    def write(client: RawClient, value: str) -> None:
        journal.record_producer(value)
        journal.record_send(value, ("a", 0), value)
        with suppress(ConnectionClosed, OSError):
            result = client.produce("a", batches.from_values(value))
            if result.error_code == 0:
                journal.record_ack(value, result.base_offset)

    zombie = cluster.leader_of("a")
    [successor] = cluster.brokers.keys() - {zombie}
    with cluster.connect_to_leader("a") as zombie_client:
        write(zombie_client, "before")
        if not is_fencing:
            cluster.query(DISABLE_FENCING)
        [[writer_id]] = cluster.query(f"SELECT writer_id FROM odradek.writers WHERE node_id = {zombie} AND is_live")
        cluster.query(HIDE_METADATA.format(node_id=zombie))
        cluster.query(BLOCK_HEARTBEATS.format(writer_id=writer_id))
        eventually(lambda: cluster.leaders("a", via=successor) == [successor], timeout_s=TIMEOUT_S)
        with cluster.connect_to_leader("a", via=successor) as client:
            write(client, "successor")
        write(zombie_client, "zombie")
    cluster.kill(zombie)

    history = load_history([tmp_path / "journal"])
    history.logs = read_final_logs(cluster[successor].bootstrap, [("a", 0)])
    assert history.logs[0].records == ((0, "before"), (1, "successor"))
    assert {anomaly.kind for anomaly in find_anomalies(history)} == expected
