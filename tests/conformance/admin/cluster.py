"""Admin scenarios for leader elections, features, brokers, the quorum and topics."""

from __future__ import annotations

from typing import Any

from tests.conformance.admin.step import Step


def elections() -> list[Step]:
    """Request preferred and unclean elections for valid and invalid partitions."""

    def elect(*partitions: tuple[str, list[int]], kind: int = 0) -> dict[str, Any]:
        rows = [{"topic": topic, "partitions": partition_ids} for topic, partition_ids in partitions]
        return {"election_type": kind, "topic_partitions": rows, "timeout_ms": 15000}

    steps = [
        Step("all", "elect_leaders", 2, {"election_type": 0, "topic_partitions": None, "timeout_ms": 15000}),
        Step("all, unclean", "elect_leaders", 2, {"election_type": 1, "topic_partitions": None, "timeout_ms": 15000}),
        Step(
            "all, unknown type", "elect_leaders", 2, {"election_type": 7, "topic_partitions": None, "timeout_ms": 15000}
        ),
        Step("none", "elect_leaders", 2, elect()),
        Step("none, unknown type", "elect_leaders", 2, elect(kind=5)),
    ]
    cases: dict[str, list[tuple[str, list[int]]]] = {
        "election not needed": [("{t}", [0, 1])],
        "unknown partition": [("{t}", [7])],
        "negative partition": [("{t}", [-1])],
        "unknown topic": [("{t}-unknown", [0, 1])],
        "illegal topic": [("a b", [0])],
        "empty topic": [("", [0])],
        "no partitions": [("{t}", [])],
        "known and unknown partitions": [("{t}", [0, 9]), ("{t}-unknown", [0])],
        "duplicate partition": [("{t}", [0, 0])],
    }
    for name, partitions in cases.items():
        steps += [
            Step(name, "elect_leaders", 2, elect(*partitions)),
            Step(f"{name}, unclean", "elect_leaders", 2, elect(*partitions, kind=1)),
            Step(f"{name}, unknown type", "elect_leaders", 1, elect(*partitions, kind=2)),
        ]
    oldest = {"topic_partitions": [{"topic": "{t}", "partitions": [0]}], "timeout_ms": 15000}
    return [*steps, Step("oldest version", "elect_leaders", 0, oldest)]


def _feature(name: str, level: int, kind: int = 1) -> dict[str, Any]:
    return {"feature": name, "max_version_level": level, "upgrade_type": kind}


def features() -> list[Step]:
    """Validate feature level updates."""
    cases: dict[str, list[dict[str, Any]]] = {
        "nothing": [],
        "unknown feature": [_feature("no.such.feature", 1)],
        "no name": [_feature("", 1)],
        "unknown feature to 0": [_feature("no.such.feature", 0, 2)],
        "metadata version unchanged": [_feature("metadata.version", 33)],
        "metadata version unchanged, safe downgrade": [_feature("metadata.version", 33, 2)],
        "metadata version too high": [_feature("metadata.version", 500)],
        "metadata version down as upgrade": [_feature("metadata.version", 32)],
        "metadata version down, safe": [_feature("metadata.version", 32, 2)],
        "metadata version down, unsafe": [_feature("metadata.version", 32, 3)],
        "metadata version far down, safe": [_feature("metadata.version", 7, 2)],
        "metadata version far down, unsafe": [_feature("metadata.version", 7, 3)],
        "metadata version below the lowest": [_feature("metadata.version", 6, 3)],
        "metadata version to 0": [_feature("metadata.version", 0, 3)],
        "negative level": [_feature("metadata.version", -1)],
        "kraft version unchanged": [_feature("kraft.version", 1)],
        "kraft version too high": [_feature("kraft.version", 9)],
        "kraft version down": [_feature("kraft.version", 0, 2)],
        "unknown type": [_feature("metadata.version", 33, 7)],
        "type 0": [_feature("metadata.version", 33, 0)],
        "duplicate feature": [_feature("metadata.version", 33), _feature("metadata.version", 32, 2)],
        "eligible leader replicas": [_feature("eligible.leader.replicas.version", 1)],
        "share version down": [_feature("share.version", 1, 2)],
        "share version too high": [_feature("share.version", 3)],
        "streams version down": [_feature("streams.version", 0, 2)],
        "group version too high": [_feature("group.version", 5)],
        "transaction version too high": [_feature("transaction.version", 5)],
        "one good, one bad": [_feature("metadata.version", 33), _feature("no.such.feature", 1)],
    }
    steps = []
    for name, updates in cases.items():
        values = {"timeout_ms": 15000, "feature_updates": updates, "validate_only": True}
        steps += [Step(f"{name}, v{version}", "update_features", version, values) for version in (1, 2)]
    for name in ("unknown feature", "metadata version unchanged", "metadata version too high"):
        rows = [
            {"feature": row["feature"], "max_version_level": row["max_version_level"], "allow_downgrade": False}
            for row in cases[name]
        ]
        steps.append(Step(f"{name}, v0", "update_features", 0, {"timeout_ms": 15000, "feature_updates": rows}))
    values = {"timeout_ms": 15000, "feature_updates": [_feature("metadata.version", 33)], "validate_only": False}
    return [*steps, Step("apply unchanged level", "update_features", 2, values)]


def brokers() -> list[Step]:
    """Unregister unknown brokers and controllers, and the active controller."""
    return [
        *(
            Step(f"unregister {broker}", "unregister_broker", 0, {"broker_id": broker})
            for broker in (77, -1, 2**31 - 1)
        ),
        *(
            Step(f"unregister controller {node}", "unregister_controller", 0, {"controller_id": node})
            for node in (77, -1, 1)
        ),
    ]


def voters() -> list[Step]:
    """Add and remove voters of a static quorum."""
    voter = {"voter_id": 2, "voter_directory_id": b"\x07" * 16}
    listeners = {"listeners": [{"name": "CONTROLLER", "host": "localhost", "port": 1}]}
    cases: dict[str, dict[str, Any]] = {
        "valid": voter,
        "existing id": voter | {"voter_id": 1},
        "negative id": voter | {"voter_id": -1},
        "no directory": voter | {"voter_directory_id": bytes(16)},
        "another cluster": voter | {"cluster_id": "other"},
    }
    return [
        *(
            Step(f"add {name}, v{version}", "add_raft_voter", version, values | listeners)
            for name, values in cases.items()
            for version in (0, 1)
        ),
        *(Step(f"remove {name}", "remove_raft_voter", 0, values) for name, values in cases.items()),
    ]


def delegation_tokens() -> list[Step]:
    """Use delegation tokens on a plaintext listener. The ACL matrix uses them after a login."""
    return [
        Step(f"{operation}, v{version}", f"{operation}_delegation_token", version, {})
        for operation, highest in (("create", 3), ("renew", 2), ("expire", 2), ("describe", 3))
        for version in range(1, highest + 1)
    ]


def quorum() -> list[Step]:
    """Describe the metadata quorum."""

    def describe(*partitions: tuple[str, list[int]]) -> dict[str, Any]:
        return {
            "topics": [
                {
                    "topic_name": topic,
                    "partitions": [{"partition_index": partition_id} for partition_id in partition_ids],
                }
                for topic, partition_ids in partitions
            ]
        }

    log = "__cluster_metadata"
    return [
        *(Step(f"the quorum, v{version}", "describe_quorum", version, describe((log, [0]))) for version in (0, 1, 2)),
        *(
            step
            for version in (1, 2)
            for step in (
                Step(f"another partition, v{version}", "describe_quorum", version, describe((log, [1]))),
                Step(f"another topic, v{version}", "describe_quorum", version, describe(("{t}", [0]))),
                Step(f"two partitions, v{version}", "describe_quorum", version, describe((log, [0, 1]))),
                Step(f"two topics, v{version}", "describe_quorum", version, describe((log, [0]), ("{t}", [0]))),
                Step(f"nothing, v{version}", "describe_quorum", version, describe()),
                Step(f"no partitions, v{version}", "describe_quorum", version, describe((log, []))),
            )
        ),
    ]


def topics() -> list[Step]:
    """Send mostly invalid requests to create and delete topics, partitions and records."""

    def create(name: str, partitions: int = 1, replication_factor: int = 1, **fields: Any) -> dict[str, Any]:
        row = {"name": name, "num_partitions": partitions, "replication_factor": replication_factor, **fields}
        return {"topics": [row], "timeout_ms": 15000, "validate_only": True}

    def with_assignment(
        *rows: tuple[int, list[int]], partitions: int = -1, replication_factor: int = -1
    ) -> dict[str, Any]:
        assignments = [{"partition_index": partition_id, "broker_ids": brokers} for partition_id, brokers in rows]
        return create("{t}-n", partitions, replication_factor, assignments=assignments)

    def add_partitions(name: str, count: int, assignments: list[list[int]] | None = None) -> dict[str, Any]:
        rows = None if assignments is None else [{"broker_ids": brokers} for brokers in assignments]
        topic = {"name": name, "count": count, "assignments": rows}
        return {"topics": [topic], "timeout_ms": 15000, "validate_only": True}

    def delete(offset: int, topic: str = "{t}", partition: int = 0) -> dict[str, Any]:
        row = {"name": topic, "partitions": [{"partition_index": partition, "offset": offset}]}
        return {"topics": [row], "timeout_ms": 15000}

    twice = create("{t}-n")
    twice["topics"] *= 2
    return [
        Step("create existing topic", "create_topics", 7, create("{t}")),
        Step("create twice", "create_topics", 7, twice),
        Step("create the metadata log", "create_topics", 7, create("__cluster_metadata")),
        Step("create an illegal name", "create_topics", 7, create("a b")),
        Step("create no name", "create_topics", 7, create("")),
        Step("create a dot", "create_topics", 7, create(".")),
        Step("create a long name", "create_topics", 7, create("x" * 250)),
        Step("create 0 partitions", "create_topics", 7, create("{t}-n", 0)),
        Step("create -2 partitions", "create_topics", 7, create("{t}-n", -2)),
        Step("create too many partitions", "create_topics", 7, create("{t}-n", 10_001)),
        Step("create factor 0", "create_topics", 7, create("{t}-n", 1, 0)),
        Step("create factor 2", "create_topics", 7, create("{t}-n", 1, 2)),
        Step("create factor -2", "create_topics", 7, create("{t}-n", 1, -2)),
        Step("assign with a gap", "create_topics", 7, with_assignment((0, [1]), (2, [1]))),
        Step("assign no replicas", "create_topics", 7, with_assignment((0, []))),
        Step("assign unknown broker", "create_topics", 7, with_assignment((0, [99]))),
        Step("assign a broker twice", "create_topics", 7, with_assignment((0, [1, 1]))),
        Step("assign a partition twice", "create_topics", 7, with_assignment((0, [1]), (0, [1]))),
        Step("assign with a factor", "create_topics", 7, with_assignment((0, [1]), replication_factor=1)),
        Step("assign with partitions", "create_topics", 7, with_assignment((0, [1]), partitions=1)),
        Step("same partition count", "create_partitions", 3, add_partitions("{t}", 2)),
        Step("lower partition count", "create_partitions", 3, add_partitions("{t}", 1)),
        Step("partition count 0", "create_partitions", 3, add_partitions("{t}", 0)),
        Step("higher partition count", "create_partitions", 3, add_partitions("{t}", 5)),
        Step("add too many partitions", "create_partitions", 3, add_partitions("{t}", 10_003)),
        Step("add partitions to unknown topic", "create_partitions", 3, add_partitions("{t}-unknown", 5)),
        Step("too few assignments", "create_partitions", 3, add_partitions("{t}", 5, [[1]])),
        Step("add partitions on unknown broker", "create_partitions", 3, add_partitions("{t}", 3, [[99]])),
        Step("add partitions without replicas", "create_partitions", 3, add_partitions("{t}", 3, [[]])),
        Step("delete records of unknown topic", "delete_records", 2, delete(0, "{t}-unknown")),
        Step("delete records of an unknown partition", "delete_records", 2, delete(0, partition=9)),
        Step("delete records beyond the end", "delete_records", 2, delete(1)),
        Step("delete records up to -2", "delete_records", 2, delete(-2)),
        Step("delete records up to the end", "delete_records", 2, delete(-1)),
        Step("delete an unknown topic", "delete_topics", 6, {"topics": [{"name": "{t}-unknown"}], "timeout_ms": 15000}),
        Step("delete no topic", "delete_topics", 6, {"topics": [{"name": None}], "timeout_ms": 15000}),
        Step(
            "delete an unknown id",
            "delete_topics",
            6,
            {"topics": [{"name": None, "topic_id": b"\x07" * 16}], "timeout_ms": 15000},
        ),
    ]
