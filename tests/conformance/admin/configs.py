"""Admin scenarios for listing, describing and altering configs."""

from __future__ import annotations

from typing import Any

from tests.conformance.admin.step import Step

TOPIC, BROKER, LOGGER, CLIENT_METRICS, GROUP = 2, 4, 8, 16, 32


SET, DELETE, APPEND, SUBTRACT = range(4)


def _incremental_alter_request(
    resource_type: int, name: str, *changes: tuple[str, int, str | None], validate_only: bool = False
) -> dict[str, Any]:
    rows = [{"name": key, "config_operation": operation, "value": value} for key, operation, value in changes]
    resource = {"resource_type": resource_type, "resource_name": name, "configs": rows}
    return {"resources": [resource], "validate_only": validate_only}


def _alter_request(resource_type: int, name: str, **configs: str | None) -> dict[str, Any]:
    rows = [{"name": key.replace("_", "."), "value": value} for key, value in configs.items()]
    resource = {"resource_type": resource_type, "resource_name": name, "configs": rows}
    return {"resources": [resource], "validate_only": False}


def _describe_request(resource_type: int, name: str, *keys: str, synonyms: bool = True) -> dict[str, Any]:
    resource = {"resource_type": resource_type, "resource_name": name, "configuration_keys": list(keys) or None}
    return {"resources": [resource], "include_synonyms": synonyms, "include_documentation": False}


def _validation_steps(
    resource_type: int, resource: str, changes: dict[str, list[tuple[str, int, str | None]]]
) -> list[Step]:
    """Return one validate-only step per change."""
    return [
        Step(
            name,
            "incremental_alter_configs",
            1,
            _incremental_alter_request(resource_type, resource, *rows, validate_only=True),
        )
        for name, rows in changes.items()
    ]


def config_lists() -> list[Step]:
    """List the config resources of each type."""
    cases: dict[str, list[int]] = {
        "all resource types": [],
        "topics": [TOPIC],
        "brokers": [BROKER],
        "loggers": [LOGGER],
        "client metrics": [CLIENT_METRICS],
        "groups": [GROUP],
        "two resource types": [CLIENT_METRICS, GROUP],
        "duplicate resource type": [BROKER, BROKER],
        "resource type 0": [0],
        "resource type 1": [1],
        "resource type 99": [99],
        "valid and invalid type": [BROKER, 99],
        "negative resource type": [-1],
    }
    return [
        Step("client metrics only", "list_config_resources", 0, {}),
        *(
            Step(name, "list_config_resources", 1, {"resource_types": resource_types})
            for name, resource_types in cases.items()
        ),
    ]


def client_metrics() -> list[Step]:
    """Apply valid and invalid configs to a client metrics subscription."""
    resource_type, name = CLIENT_METRICS, "{t}"
    cases: dict[str, list[tuple[str, int, str | None]]] = {
        "interval": [("interval.ms", SET, "1000")],
        "interval too short": [("interval.ms", SET, "99")],
        "shortest interval": [("interval.ms", SET, "100")],
        "longest interval": [("interval.ms", SET, "3600000")],
        "interval too long": [("interval.ms", SET, "3600001")],
        "interval not a number": [("interval.ms", SET, "soon")],
        "interval with spaces": [("interval.ms", SET, " 1000 ")],
        "empty interval": [("interval.ms", SET, "")],
        "metrics": [("metrics", SET, "org.apache.kafka.producer.,org.apache.kafka.consumer.")],
        "all metrics": [("metrics", SET, "*")],
        "no metrics": [("metrics", SET, "")],
        "append to metrics": [("metrics", APPEND, "a.b")],
        "subtract from metrics": [("metrics", SUBTRACT, "a.b")],
        "append to interval": [("interval.ms", APPEND, "1000")],
        "match": [("match", SET, "client_id=a.*,client_software_name=apache-kafka-java")],
        "match with all selectors": [
            (
                "match",
                SET,
                "client_instance_id=.*,client_id=.*,client_software_name=.*,client_software_version=.*,"
                "client_source_address=.*,client_source_port=.*",
            )
        ],
        "match with unknown selector": [("match", SET, "color=red")],
        "match without a pattern": [("match", SET, "client_id")],
        "match with two equals signs": [("match", SET, "client_id=a=b")],
        "match with a bad pattern": [("match", SET, "client_id=(")],
        "empty match": [("match", SET, "")],
        "append to match": [("match", APPEND, "client_id=b")],
        "unknown key": [("no.such.key", SET, "1")],
        "delete an unknown key": [("no.such.key", DELETE, None)],
        "delete a key": [("interval.ms", DELETE, None)],
        "null": [("interval.ms", SET, None)],
        "duplicate key": [("interval.ms", SET, "1000"), ("interval.ms", SET, "2000")],
        "unknown operation": [("interval.ms", 9, "1000")],
    }
    return [
        Step("describe unknown resource", "describe_configs", 4, _describe_request(resource_type, name)),
        Step("describe without a name", "describe_configs", 4, _describe_request(resource_type, "")),
        *_validation_steps(resource_type, name, cases),
        Step(
            "no name",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(resource_type, "", ("interval.ms", SET, "1000")),
        ),
        Step("list after validation", "list_config_resources", 0, {}),
        Step(
            "create",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(resource_type, name, ("interval.ms", SET, "1000")),
        ),
        Step("describe", "describe_configs", 4, _describe_request(resource_type, name)),
        Step(
            "describe without synonyms", "describe_configs", 4, _describe_request(resource_type, name, synonyms=False)
        ),
        Step("describe one key", "describe_configs", 4, _describe_request(resource_type, name, "match")),
        Step("describe an unknown key", "describe_configs", 4, _describe_request(resource_type, name, "nothing")),
        Step("list", "list_config_resources", 0, {}),
        Step("list by resource type", "list_config_resources", 1, {"resource_types": [resource_type]}),
        Step(
            "append",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(resource_type, name, ("metrics", APPEND, "a.,b.")),
        ),
        Step("described again", "describe_configs", 4, _describe_request(resource_type, name)),
        Step(
            "subtract",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(resource_type, name, ("metrics", SUBTRACT, "a.")),
        ),
        Step("describe after subtract", "describe_configs", 4, _describe_request(resource_type, name)),
        Step("replace", "alter_configs", 2, _alter_request(resource_type, name, match="client_id=x")),
        Step("replaced", "describe_configs", 4, _describe_request(resource_type, name)),
        Step("replace with invalid value", "alter_configs", 2, _alter_request(resource_type, name, interval_ms="1")),
        Step("replace by null", "alter_configs", 2, _alter_request(resource_type, name, interval_ms=None)),
        Step("replace without a name", "alter_configs", 2, _alter_request(resource_type, "", interval_ms="1000")),
        Step(
            "remove",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(resource_type, name, ("match", DELETE, None)),
        ),
        Step("list after removal", "list_config_resources", 0, {}),
        Step("described as unknown", "describe_configs", 4, _describe_request(resource_type, name)),
    ]


def group_configs() -> list[Step]:
    """Apply valid and invalid configs to a group."""
    resource_type, name = GROUP, "{t}"
    changes: dict[str, list[tuple[str, int, str | None]]] = {
        "session timeout": [("consumer.session.timeout.ms", SET, "50000")],
        "minimum session timeout": [("consumer.session.timeout.ms", SET, "45000")],
        "session timeout too short": [("consumer.session.timeout.ms", SET, "44999")],
        "session timeout too long": [("consumer.session.timeout.ms", SET, "60001")],
        "session timeout 0": [("consumer.session.timeout.ms", SET, "0")],
        "session timeout not a number": [("consumer.session.timeout.ms", SET, "long")],
        "heartbeat interval": [("consumer.heartbeat.interval.ms", SET, "6000")],
        "heartbeat interval too short": [("consumer.heartbeat.interval.ms", SET, "4999")],
        "heartbeat interval too long": [("consumer.heartbeat.interval.ms", SET, "15001")],
        "heartbeat interval not below the session timeout": [
            ("consumer.heartbeat.interval.ms", SET, "15000"),
            ("consumer.session.timeout.ms", SET, "15000"),
        ],
        "share session timeout": [("share.session.timeout.ms", SET, "50000")],
        "share session timeout too long": [("share.session.timeout.ms", SET, "60001")],
        "share heartbeat interval": [("share.heartbeat.interval.ms", SET, "6000")],
        "share heartbeat interval too short": [("share.heartbeat.interval.ms", SET, "4999")],
        "lock duration": [("share.record.lock.duration.ms", SET, "20000")],
        "lock duration too short": [("share.record.lock.duration.ms", SET, "14999")],
        "lock duration too long": [("share.record.lock.duration.ms", SET, "60001")],
        "offset reset": [("share.auto.offset.reset", SET, "earliest")],
        "offset reset by duration": [("share.auto.offset.reset", SET, "by_duration:PT1H")],
        "offset reset unknown": [("share.auto.offset.reset", SET, "none")],
        "isolation level": [("share.isolation.level", SET, "read_committed")],
        "isolation level unknown": [("share.isolation.level", SET, "dirty")],
        "streams session timeout": [("streams.session.timeout.ms", SET, "50000")],
        "streams session timeout too long": [("streams.session.timeout.ms", SET, "60001")],
        "streams heartbeat interval": [("streams.heartbeat.interval.ms", SET, "6000")],
        "streams heartbeat interval too long": [("streams.heartbeat.interval.ms", SET, "15001")],
        "standby replicas": [("streams.num.standby.replicas", SET, "1")],
        "standby replicas below 0": [("streams.num.standby.replicas", SET, "-1")],
        "too many standby replicas": [("streams.num.standby.replicas", SET, "3")],
        "assignment interval": [("consumer.assignment.interval.ms", SET, "15000")],
        "assignment interval too long": [("consumer.assignment.interval.ms", SET, "15001")],
        "share assignment interval": [("share.assignment.interval.ms", SET, "15000")],
        "share assignment interval too long": [("share.assignment.interval.ms", SET, "15001")],
        "streams assignment interval": [("streams.assignment.interval.ms", SET, "0")],
        "streams assignment interval too long": [("streams.assignment.interval.ms", SET, "15001")],
        "delivery limit": [("share.delivery.count.limit", SET, "10")],
        "delivery limit too low": [("share.delivery.count.limit", SET, "1")],
        "delivery limit too high": [("share.delivery.count.limit", SET, "11")],
        "record locks": [("share.partition.max.record.locks", SET, "4000")],
        "too few record locks": [("share.partition.max.record.locks", SET, "99")],
        "too many record locks": [("share.partition.max.record.locks", SET, "4001")],
        "renewal": [("share.renew.acknowledge.enable", SET, "false")],
        "renewal neither true nor false": [("share.renew.acknowledge.enable", SET, "maybe")],
        "initial rebalance delay": [("streams.initial.rebalance.delay.ms", SET, "0")],
        "initial rebalance delay below 0": [("streams.initial.rebalance.delay.ms", SET, "-1")],
        "unknown key": [("no.such.key", SET, "1")],
        "delete an unknown key": [("no.such.key", DELETE, None)],
        "delete unset key": [("consumer.session.timeout.ms", DELETE, None)],
        "append": [("consumer.session.timeout.ms", APPEND, "50000")],
        "null": [("consumer.session.timeout.ms", SET, None)],
        "duplicate key": [("consumer.session.timeout.ms", SET, "50000"), ("consumer.session.timeout.ms", SET, "50001")],
    }
    session = "consumer.session.timeout.ms"
    return [
        Step("describe unknown resource", "describe_configs", 4, _describe_request(resource_type, name)),
        Step("describe without a name", "describe_configs", 4, _describe_request(resource_type, "")),
        *_validation_steps(resource_type, name, changes),
        Step(
            "no name",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(resource_type, "", (session, SET, "50000")),
        ),
        Step(
            "set",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(resource_type, name, (session, SET, "50000")),
        ),
        Step("describe", "describe_configs", 4, _describe_request(resource_type, name, session)),
        Step("list", "list_config_resources", 1, {"resource_types": [resource_type]}),
        Step("replace", "alter_configs", 2, _alter_request(resource_type, name, consumer_heartbeat_interval_ms="7000")),
        Step(
            "replaced",
            "describe_configs",
            4,
            _describe_request(resource_type, name, session, "consumer.heartbeat.interval.ms"),
        ),
        Step(
            "replace with invalid value",
            "alter_configs",
            2,
            _alter_request(resource_type, name, consumer_session_timeout_ms="1"),
        ),
        Step("replace with empty config", "alter_configs", 2, _alter_request(resource_type, name)),
        Step(
            "describe after reset",
            "describe_configs",
            4,
            _describe_request(resource_type, name, session, "consumer.heartbeat.interval.ms"),
        ),
        Step("list after reset", "list_config_resources", 1, {"resource_types": [resource_type]}),
    ]


def other_configs() -> list[Step]:
    """Describe and alter unknown resources and logger levels."""
    twice = _incremental_alter_request(TOPIC, "{t}", ("retention.ms", SET, "1000"))
    twice["resources"] *= 2
    debug_request = _incremental_alter_request(LOGGER, "1", ("root", SET, "DEBUG"))
    levels: dict[str, list[tuple[str, int, str | None]]] = {
        "a level of the root logger": [("root", SET, "ERROR")],
        "no such level": [("root", SET, "LOUD")],
        "lowercase level": [("root", SET, "debug")],
        "no level for the root logger": [("root", DELETE, None)],
        "delete level of unknown logger": [("no.such", DELETE, None)],
        "subtract from the root logger": [("root", SUBTRACT, "INFO")],
        "known and unknown logger": [("root", SET, "DEBUG"), ("no.such", SET, "DEBUG")],
    }
    return [
        Step("describe an unknown topic", "describe_configs", 4, _describe_request(TOPIC, "{t}-unknown")),
        Step("describe an illegal topic", "describe_configs", 4, _describe_request(TOPIC, "a b")),
        Step("describe no topic", "describe_configs", 4, _describe_request(TOPIC, "")),
        Step("describe another broker", "describe_configs", 4, _describe_request(BROKER, "77")),
        Step("describe non-numeric broker id", "describe_configs", 4, _describe_request(BROKER, "abc")),
        Step("describe the loggers of another broker", "describe_configs", 4, _describe_request(LOGGER, "77")),
        Step("describe loggers with empty broker id", "describe_configs", 4, _describe_request(LOGGER, "")),
        Step("describe resource type 0", "describe_configs", 4, _describe_request(0, "x")),
        Step("describe resource type 99", "describe_configs", 4, _describe_request(99, "x")),
        Step("duplicate resource", "incremental_alter_configs", 1, twice),
        Step("resource type 99", "incremental_alter_configs", 1, _incremental_alter_request(99, "x", ("a", SET, "1"))),
        Step("resource type 0", "incremental_alter_configs", 1, _incremental_alter_request(0, "x", ("a", SET, "1"))),
        Step(
            "loggers of another broker",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(LOGGER, "77", ("a", SET, "INFO")),
        ),
        Step(
            "loggers with empty broker id",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(LOGGER, "", ("a", SET, "INFO")),
        ),
        Step(
            "unknown logger",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(LOGGER, "1", ("no.such", SET, "INFO")),
        ),
        Step(
            "append to a logger",
            "incremental_alter_configs",
            1,
            _incremental_alter_request(LOGGER, "1", ("no.such", APPEND, "INFO")),
        ),
        Step("replace a logger", "alter_configs", 2, _alter_request(LOGGER, "1", a="INFO")),
        Step("validate-only logger change", "incremental_alter_configs", 1, {**debug_request, "validate_only": True}),
        *(
            Step(name, "incremental_alter_configs", 1, _incremental_alter_request(LOGGER, "1", *changes))
            for name, changes in levels.items()
        ),
        Step("describe the root logger", "describe_configs", 4, _describe_request(LOGGER, "1", "root")),
        Step("describe unknown logger", "describe_configs", 4, _describe_request(LOGGER, "1", "no.such")),
        *(
            Step(
                f"assignment interval of all brokers {text}",
                "incremental_alter_configs",
                1,
                _incremental_alter_request(
                    BROKER, "", ("group.consumer.assignment.interval.ms", SET, text), validate_only=True
                ),
            )
            for text in ("0", "15000", "15001", "-1")
        ),
        Step("replace resource type 99", "alter_configs", 2, _alter_request(99, "1", a="INFO")),
    ]
