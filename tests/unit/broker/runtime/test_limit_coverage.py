"""Every shared bound is in `ResourceLimits` and has an attack, or is listed here with the reason why it needs none."""

import re

from odradek.broker.runtime.limits import ResourceLimits
from tests.support.brokers.process import ROOT
from tests.support.faults.tenant_attacks.registry import Evidence, load_areas

WITHOUT_USAGE = {
    "file.descriptors": "reports a shortage in the process; clients reach the limits on connections and files first",
    "odradek.request.max.elements": "applies to one request",
    "odradek.response.max.bytes": "applies to one response",
}
BACKGROUND = "paces the broker's background work; no request waits for it"
THREADS = "serves the tenants in turn on the threads of one pool; rejects nothing, and is normally full under load"
HISTORY = "evicts from the heaviest tenant, and is full in normal operation"
OUTSIDE_THE_TABLE = {
    "api/produce/schema_id_cache.py:_eviction": HISTORY,
    "api/produce/schema_id_cache.py:_slots": "divided among the holders of _lookup_limit",
    "api/produce/schema_id_cache.py:_lookup_limit": "fills while the registry is silent; see test_schema_validation.py",
    "api/telemetry/store.py:_eviction": HISTORY,
    "coordinator/runtime/rebalance_log.py:_eviction": HISTORY,
    "coordinator/schema/store.py:_lock": "a fair lock among the holders of schema.registry.requests",
    "metadata/usage.py:planned": "a copy of odradek.metadata.max.bytes for one plan",
    "monitoring/components.py:reader_limit": "serves the holders of http.console.requests in turn",
    "runtime/request_errors.py:_eviction": HISTORY,
    "server/schemas.py:threads": "fills while an external registry is silent; see test_registry_client.py",
    "security/audit.py:_eviction": HISTORY,
    "security/audit.py:limit": "divides the log lines of one second among tenants, and has its own metric",
    "web/console/records/pages.py:_decode_lock": "serves the holders of console.scans in turn",
    "web/console/records/pages.py:_eviction": HISTORY,
    "api/dispatcher.py:listings": "one queue per API, which serves the tenants in turn; the route floods fill them",
    "network/memory.py:_ordinary": "a part of queued.max.request.bytes, which reports the usage and hits",
    "network/memory.py:_oversized": "a part of queued.max.request.bytes, which reports the usage and hits",
    "network/memory.py:_pipelines": "a part of queued.max.request.bytes; a tenant above its share keeps 64 requests",
    "network/prefetch.py:lambda": THREADS,
    "api/fetch/list_offsets.py:_search_slots": THREADS,
    "network/tls_transport.py:first_steps": THREADS,
    "network/tls_transport.py:steps": THREADS,
    "runtime/executors.py:_cpu_slots": THREADS,
    "runtime/executors.py:_serial_slots": THREADS,
    "mirror/source.py:_large_responses": "per mirror, whose creator has Alter on the cluster",
    "background/moves/manager.py:_swap_slots": BACKGROUND,
    "background/tiering/copier.py:_slots": BACKGROUND,
    "background/tiering/deletion.py:_slots": BACKGROUND,
    "cluster/catalog/hydration.py:_background_slots": BACKGROUND,
    "cluster/catalog/hydration.py:_internal_slots": "only a leadership change loads an internal log",
    "cluster/catalog/hydration.py:_scheduled_slots": "only a leadership change loads a scheduled log",
    "cluster/catalog/release_check.py:_slots": BACKGROUND,
    "api/forwarding.py:limit": "divided like forwarded.requests, but per destination, and again for schema lookups",
    "share/dead_letters.py:lambda": "per destination; serves the tenants in turn, and no request waits",
    "cluster/peers/batcher.py:limit": "per destination, and divided among transactions and groups, which retry",
    "client/async_connection.py:slots": "batchers, mirrors and the lag monitor send few requests; others divide theirs",
    "remote/file_backend.py:_threads": "remote.downloads divides the reads of clients before they wait here",
    "remote/store.py:_large_uploads": BACKGROUND,
    "web/access.py:_login_turns": "a fair lock among the holders of http.logins",
    "web/server.py:turns": "a fair lock among the holders of http.connections, held for one time slice",
}
"""By file in broker/ and the first name on the line."""

# A ResourceLimit without arguments limits nothing, and a FairSemaphore is bounded by its ResourceLimit.
BOUND = re.compile(r"^ *(?!class )(?:self\.)?(\w*)\b.*(?:(?<!Fair)Semaphore\(|\bResourceLimit\((?!\)))")


def test_every_limit_has_an_attack_that_checks_the_usage_of_its_tenant():
    attacks = [attack for area in load_areas().values() for attack in area.attacks]
    names = {limit.name for limit in ResourceLimits()}
    assert names == {attack.limit for attack in attacks}
    accounted = {attack.limit for attack in attacks if attack.evidence not in (Evidence.HIT, Evidence.UNREACHED)}
    assert names - accounted == set(WITHOUT_USAGE)


def test_every_bound_outside_the_table_has_a_reason():
    package = ROOT / "broker"
    found = [
        f"{path.relative_to(package)}:{name}"
        for path in package.rglob("*.py")
        if path != package / "runtime/limits.py"
        for line in path.read_text().splitlines()
        if "Semaphore(" in line or "ResourceLimit(" in line
        for name in BOUND.findall(line)
    ]
    assert sorted(found) == sorted(OUTSIDE_THE_TABLE)
