"""A cluster whose links all pass through proxies, and the faults that a seeded nemesis injects into it.

Faults are injected in steps. Those of one step run concurrently, and each repairs its own damage before it returns. One
broker per step is the *witness*: it is spared by the faults that wait until their victim has been fenced.

Without a bucket, the objects are stored in PostgreSQL, and the brokers connect as an unprivileged user via PgBouncer.
"""

from __future__ import annotations

import random
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from odradek.testing.postgres import USER
from tests.support.brokers.cluster import TIMEOUT_S, Cluster
from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.history.workload import SHORT_GROUP_TIMEOUTS
from tests.support.clients.raw_client import eventually
from tests.support.faults.proxies import TcpProxy
from tests.support.runner.ports import free_port
from tests.support.services.hosted_postgres import Tenant, run_pgbouncer
from tests.support.services.postgres import Postgres
from tests.support.services.seaweedfs import S3Location

NODE_IDS = (1, 2, 3)
MAX_OUTAGE_S = 3.0
MAX_STAGGER_S = 1.0
POLL_INTERVAL_S = 0.1
PROPERTIES = {
    **SHORT_GROUP_TIMEOUTS,
    "odradek.cluster.session.timeout.ms": "2400",
    "odradek.cluster.offload.bytes": "100000",
    "odradek.cluster.maintenance.interval.ms": "1500",
    "odradek.cluster.object.deletion.delay.ms": "2000",
    "odradek.cluster.snapshot.interval.ms": "3000",
    "odradek.cluster.snapshot.retention.ms": "0",
    "offsets.topic.num.partitions": "3",
    "transaction.state.log.num.partitions": "3",
    "auto.create.topics.enable": "false",
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "1500",
    "log.roll.ms": "4000",
    "log.local.retention.ms": "3000",
    "log.cleaner.backoff.ms": "1000",
    "log.cleaner.min.cleanable.ratio": "0.1",
}
BROKER_PROPERTIES = {
    1: {"odradek.cluster.offload.interval.ms": "700"},
    2: {"odradek.cluster.offload.interval.ms": "2000", "odradek.cluster.wal.inline.bytes.per.second": "0"},
    3: {"odradek.cluster.offload.interval.ms": "5000", "odradek.cluster.wal.inline.bytes.per.second": "10000"},
}
"""Broker 1 commits records inline, broker 2 writes them to objects, and broker 3 alternates."""
POSTGRES_SETTINGS = {
    "synchronous_standby_names": "*",
    "wal_retrieve_retry_interval": "100ms",
    "wal_keep_size": "64MB",
    "max_wal_size": "128MB",
    "checkpoint_completion_target": "0",  # a base backup waits for the checkpoint that follows a promotion
    "authentication_timeout": "3s",  # even an immediate shutdown waits for new connections that a proxy is holding
    "shared_buffers": "32MB",
    "autovacuum_naptime": "10s",  # a sixth of the default, like the longest offload interval above
}


class ReplicatedPostgres:
    """A primary with a strictly synchronous standby, which replicates through a proxy."""

    def __init__(self, stack: ExitStack) -> None:
        self.primary, self.standby = Postgres(POSTGRES_SETTINGS), Postgres(POSTGRES_SETTINGS)
        stack.callback(self.primary.close)
        stack.callback(self.standby.close)
        self.link = stack.enter_context(TcpProxy(self.primary.port))
        self.primary.start()
        self.rebuild_standby()

    def promote(self) -> None:
        """Crash the primary and promote the standby. Commits wait until `rebuild_standby`."""
        self.primary.stop()
        self.link.reset()
        self.link.heal()
        self.standby.run("pg_ctl", "promote", "--wait", "-D", self.standby.data_directory)
        self.primary, self.standby = self.standby, self.primary

    def rebuild_standby(self) -> None:
        """Replace the stopped standby with a base backup of the primary."""
        standby = self.standby
        shutil.rmtree(standby.data_directory, ignore_errors=True)
        standby.run(
            "pg_basebackup",
            *("--checkpoint=fast", "--no-sync", "--no-manifest", "--wal-method=fetch"),
            *("-d", self.primary.url(), "-D", standby.data_directory),
        )
        (standby.data_directory / "standby.signal").touch()
        self.link.upstream_port = self.primary.port
        standby.settings["primary_conninfo"] = f"host=127.0.0.1 port={self.link.port} user={USER}"
        standby.start()


class Links(NamedTuple):
    """The proxies of one broker: to PostgreSQL, to the bucket if there is one, and from the other brokers."""

    database: TcpProxy
    store: TcpProxy | None
    peers: TcpProxy


class Fault(NamedTuple):
    """One planned fault, with a seed for its timing."""

    kind: str
    victim: int
    witness: int
    seed: int

    @property
    def resources(self) -> set[tuple[str, int]]:
        """The resources that the fault uses exclusively."""
        kind = FAULT_KINDS[self.kind]
        node_ids = {"victim": {self.victim}, "any": {self.victim}, "others": set(NODE_IDS) - {self.witness}}
        return {(name, node_id) for name in kind.resources for node_id in node_ids.get(kind.scope, NODE_IDS)}

    def __str__(self) -> str:
        return self.kind + (f" {self.victim}" if FAULT_KINDS[self.kind].scope in ("victim", "any") else "")


class Nemesis:
    """Three brokers, and the faults to inject into them. Create it with `open_nemesis`.

    Attributes:
        cluster: The brokers. Its `postgres` is the current primary.
        topic_ids: The topics that are being written. They identify commits on a database connection.
        links: The proxies of each broker.
        stats: The number of injected faults by kind.
    """

    def __init__(self, stack: ExitStack, directory: Path, s3: S3Location | None, properties: Mapping[str, str]) -> None:
        self._database = ReplicatedPostgres(stack)
        # Without cached bytecode, most of the time of a run is spent on restarts.
        bytecode = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": sys.pycache_prefix or str(directory / "pyc")}
        environment = {} if BrokerProcess.should_fork else bytecode
        self.cluster = cluster = Cluster(directory, self._database.primary, properties, s3=s3, environment=environment)
        self.topic_ids: list[bytes] = []
        self.stats: Counter[str] = Counter()
        self.links: dict[int, Links] = {}
        user, database_port, pooler_link = USER, cluster.postgres.port, None
        if s3 is None:
            user = (tenant := Tenant(cluster.postgres, cluster.database, has_schema=True)).name
            pooler_link = stack.enter_context(TcpProxy(database_port))
            database_port = stack.enter_context(run_pgbouncer(tenant, directory, upstream_port=pooler_link.port))
        for node_id in NODE_IDS:
            ports = (database_port, s3 and int(s3.endpoint.rpartition(":")[2]), free_port())
            links = self.links[node_id] = Links(*(port and stack.enter_context(TcpProxy(port)) for port in ports))
            variables = s3._replace(endpoint=f"http://127.0.0.1:{links.store.port}").environment if s3 else {}
            broker = cluster[cluster.add(BROKER_PROPERTIES[node_id], environment=variables, start=False)]
            listeners = f"PLAINTEXT://{broker.bootstrap},PEERS://127.0.0.1:"
            broker.properties |= {
                "odradek.cluster.postgres.url": f"postgresql://{user}@127.0.0.1:{links.database.port}/{cluster.database}",
                "listeners": f"{listeners}{links.peers.upstream_port}",
                "advertised.listeners": f"{listeners}{links.peers.port}",
                "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,PEERS:PLAINTEXT",
                "inter.broker.listener.name": "PEERS",
            }
        self._primary_links = [pooler_link] if pooler_link else [links.database for links in self.links.values()]
        stack.callback(cluster.close)
        cluster.start()

    def inject(self, step: Sequence[Fault]) -> None:
        """Inject the faults of a step concurrently, and wait until each has been repaired."""

        def run(fault: Fault) -> None:
            rng = random.Random(fault.seed)
            time.sleep(rng.uniform(0, MAX_STAGGER_S))
            FAULT_KINDS[fault.kind].inject(self, fault, rng)

        with ThreadPoolExecutor(len(step)) as executor:
            list(executor.map(run, step))
        self.stats.update(fault.kind for fault in step)
        self.check_brokers()
        for node_id in NODE_IDS:
            self._wait(lambda: self.cluster.live_ids(via=node_id) == set(NODE_IDS), "all brokers are live")  # noqa: B023

    def check_brokers(self) -> None:
        """Assert that no broker has exited or logged an error."""
        for broker in self.cluster.brokers.values():
            assert broker.process is not None and broker.process.poll() is None, f"{broker} exited: {broker.log_tail()}"
        assert not (errors := self.cluster.logged_errors()), f"the brokers logged errors: {errors}"

    def _wait(self, check: Callable[[], bool], what: str) -> None:
        eventually(check, timeout_s=TIMEOUT_S, interval_s=POLL_INTERVAL_S, what=what)

    def _wait_until_fenced(self, fault: Fault) -> None:
        self._wait(lambda: fault.victim not in self.cluster.live_ids(via=fault.witness), f"fencing after {fault}")

    @contextmanager
    def _cut(self, proxies: Sequence[TcpProxy], rng: random.Random) -> Iterator[None]:
        """Refuse connections, or hold their traffic and later deliver or drop it."""
        mode = rng.choice(("refuse", "delay", "drop"))
        for proxy in proxies:
            if mode == "refuse":
                proxy.reset(refuse=True)
            else:
                proxy.blackhole()
        try:
            yield
        finally:
            for proxy in proxies:
                if mode == "drop":
                    proxy.reset()
                proxy.heal()

    # --- brokers ---

    def kill(self, fault: Fault, rng: random.Random) -> None:
        """Kill a broker and wipe its disk. It returns before or after its session has expired."""
        self.cluster.kill(fault.victim, wipe=True)
        if rng.random() < 0.3:
            self._wait_until_fenced(fault)
        self.cluster.start(fault.victim)

    def kill_during_failover(self, fault: Fault, rng: random.Random) -> None:
        """Kill a broker, and then one of its successors while that takes over."""
        [successor] = set(NODE_IDS) - {fault.victim, fault.witness}
        self.cluster.kill(fault.victim, wipe=True)
        self._wait_until_fenced(fault)
        time.sleep(rng.uniform(0, 0.5))
        self.cluster.kill(successor, wipe=True)
        self.cluster.start(fault.victim, successor)

    def kill_all(self, fault: Fault, rng: random.Random) -> None:
        """Kill all brokers and wipe all disks."""
        self.cluster.kill(wipe=True)
        self.cluster.start()

    def terminate(self, fault: Fault, rng: random.Random) -> None:
        """Restart a broker with SIGTERM."""
        self.cluster.restart(fault.victim)

    def pause(self, fault: Fault, rng: random.Random) -> None:
        """Suspend a broker until it has been fenced."""
        self.cluster[fault.victim].pause()
        try:
            self._wait_until_fenced(fault)
            time.sleep(rng.uniform(0, 1))
        finally:
            self.cluster[fault.victim].resume()

    # --- links ---

    def cut_database(self, fault: Fault, rng: random.Random) -> None:
        """Cut a broker off from PostgreSQL until it has been fenced. Clients still reach it."""
        with self._cut([self.links[fault.victim].database], rng):
            self._wait_until_fenced(fault)
            time.sleep(rng.uniform(0, 1))

    def cut_store(self, fault: Fault, rng: random.Random) -> None:
        """Cut a broker off from the object store."""
        with self._cut([self.links[fault.victim].store], rng):
            time.sleep(rng.uniform(1, MAX_OUTAGE_S))

    def cut_peers(self, fault: Fault, rng: random.Random) -> None:
        """Make one broker, or every broker, unreachable for the others."""
        with self._cut([self.links[node_id].peers for node_id in rng.choice(([fault.victim], NODE_IDS))], rng):
            time.sleep(rng.uniform(1, MAX_OUTAGE_S))

    def lose_replies(self, fault: Fault, rng: random.Random) -> None:
        """Drop PostgreSQL's replies to several commits and offloads of a broker, and to a few other calls."""
        proxy = self.links[fault.victim].database
        target = proxy.lost_reply_count + rng.randint(2, 6)

        def has_lost_enough() -> bool:
            proxy.lose_replies(rng.choice(self.topic_ids), 2)
            return proxy.lost_reply_count >= target

        try:
            proxy.lose_replies(count=3)
            time.sleep(rng.uniform(0, 0.5))
            target += 3
            self._wait(has_lost_enough, "replies are lost")
        finally:
            proxy.heal()

    # --- PostgreSQL ---

    def crash_database(self, fault: Fault, rng: random.Random) -> None:
        """Crash the primary and start it again."""
        self._database.primary.stop()
        time.sleep(rng.uniform(0, 1))
        self._database.primary.start()

    def promote_standby(self, fault: Fault, rng: random.Random) -> None:
        """Replace the primary, after it has made commits visible that the standby never receives."""
        self._database.link.blackhole()
        time.sleep(rng.uniform(0.2, 2))
        self._database.promote()
        self.cluster.postgres = self._database.primary
        for link in self._primary_links:
            link.upstream_port = self._database.primary.port
        self._database.rebuild_standby()

    def destroy(self) -> None:
        """Kill all brokers, wipe their disks, and replace the database with an empty one."""
        self.cluster.kill(wipe=True)
        self._database.primary.query(f"DROP DATABASE {self.cluster.database} (FORCE)")
        self._database.primary.query(f"CREATE DATABASE {self.cluster.database}")


class FaultKind(NamedTuple):
    """How to inject a fault, and what it needs for itself.

    Attributes:
        inject: Injects the fault and repairs it.
        scope: The affected brokers: a "victim" that is not the witness, "any" one, the two "others", or "all".
        resources: What it needs of each of them.
        weight: Its relative frequency in long runs. Faults that overlap easily are more frequent.
    """

    inject: Callable[[Nemesis, Fault, random.Random], None]
    scope: str
    resources: tuple[str, ...]
    weight: int


FAULT_KINDS = {
    "kill": FaultKind(Nemesis.kill, "victim", ("process",), 2),
    "kill-during-failover": FaultKind(Nemesis.kill_during_failover, "others", ("process",), 1),
    "kill-all": FaultKind(Nemesis.kill_all, "all", ("process",), 1),
    "terminate": FaultKind(Nemesis.terminate, "victim", ("process",), 2),
    "pause": FaultKind(Nemesis.pause, "victim", ("process",), 2),
    "cut-database": FaultKind(Nemesis.cut_database, "victim", ("process", "database link"), 2),
    "cut-store": FaultKind(Nemesis.cut_store, "any", ("store link",), 4),
    "cut-peers": FaultKind(Nemesis.cut_peers, "any", ("peer links",), 4),
    "lose-replies": FaultKind(Nemesis.lose_replies, "any", ("database link",), 4),
    "crash-database": FaultKind(Nemesis.crash_database, "all", ("database server",), 2),
    "promote-standby": FaultKind(Nemesis.promote_standby, "all", ("database server",), 2),
}
KINDS_WITHOUT_BUCKET = [kind for kind in FAULT_KINDS if kind != "cut-store"]


def plan_steps(kinds: Sequence[str], rng: random.Random, *, max_overlap: int) -> list[list[Fault]]:
    """Group one fault for each entry of `kinds` into steps of at most `max_overlap` independent faults."""
    remaining = rng.sample(kinds, len(kinds))
    steps: list[list[Fault]] = []
    while remaining:
        witness = rng.choice(NODE_IDS)
        step: list[Fault] = []
        for kind in list(remaining):
            victims = [n for n in NODE_IDS if n != witness or FAULT_KINDS[kind].scope == "any"]
            fault = Fault(kind, rng.choice(victims), witness, rng.getrandbits(32))
            if len(step) < max_overlap and all(
                other.kind != kind and not other.resources & fault.resources for other in step
            ):
                step.append(fault)
                remaining.remove(kind)
        steps.append(step)
    return steps


@contextmanager
def open_nemesis(
    directory: Path, s3: S3Location | None, properties: Mapping[str, str] = PROPERTIES
) -> Iterator[Nemesis]:
    """Start PostgreSQL, its standby and three brokers, and stop them on exit."""
    with ExitStack() as stack:
        yield Nemesis(stack, directory, s3, properties)
