"""Admin request scenarios that the differential tests send to both Odradek and Apache Kafka.

A scenario is a list of steps that run in order on one connection. `{t}` expands to a name unique to the run.
"""

from __future__ import annotations

from tests.conformance.admin import access, cluster, configs, groups, quotas, telemetry

SCENARIOS = {
    "list config resources": configs.config_lists,
    "client metrics": configs.client_metrics,
    "group configs": configs.group_configs,
    "other configs": configs.other_configs,
    "elections": cluster.elections,
    "features": cluster.features,
    "brokers": cluster.brokers,
    "quorum": cluster.quorum,
    "voters": cluster.voters,
    "delegation tokens": cluster.delegation_tokens,
    "scram credentials": access.credentials,
    "acls": access.acls,
    "quota validation": quotas.quota_validation,
    "quotas": quotas.quotas,
    "offset deletions": groups.offset_deletions,
    "groups": groups.groups,
    "topics": cluster.topics,
    "telemetry": telemetry.telemetry,
}
