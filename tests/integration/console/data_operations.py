"""The cases of `test_operations.py` for topics, records and groups."""

from __future__ import annotations

from tests.integration.console.operation_case import Case, Scene
from tests.integration.console.test_actions import join, submit
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.formats import batches
from tests.support.runner.sweeps import sized

START_MS = 1_799_193_600_000
"""2027-01-06 00:00 UTC, the time of offset 1,000. The records are one second apart."""
RECORDS, COMMITTED = 2000, 7


def fill(path: str, *steps: tuple[str, dict[str, str]]):
    """Return a `browse` function that opens a form, checks its box, and submits it with each button and its fields."""

    def browse(page, scene: Scene) -> None:
        page.goto(path.format(name=scene.name))
        for button, fields in steps:
            for box in page.locator("input[type=checkbox]#confirmation").all():
                box.check()
            submit(page, button, **{field: value.format(name=scene.name) for field, value in fields.items()})

    return browse


def create(scene: Scene, **configs: str) -> None:
    """Create a topic with records, and a group with the same name."""
    anytime = {"retention.ms": "-1", "message.timestamp.after.max.ms": str(2**63 - 1)}
    scene.client.create_topic(scene.name, 1, **anytime | configs)
    records = [batches.Record(key=b"k", timestamp=START_MS + 1000 * (index - 1000)) for index in range(RECORDS)]
    scene.client.append(scene.name, batches.build(records))
    commit(scene.client, scene.name, scene.name, COMMITTED)


def create_with_member(scene: Scene) -> None:
    create(scene)
    join(scene.client, "consumer_group_heartbeat", scene.name, scene.name)


def count_partitions(scene: Scene, name: str = "") -> int:
    topics = scene.client.metadata(None).topics
    return sum(len(topic.partitions) for topic in topics if topic.name == (name or scene.name))


def read_start(scene: Scene) -> int:
    return scene.client.start_offset(scene.name)


def read_committed(scene: Scene) -> int:
    return fetch_committed(scene.client, scene.name, scene.name)[0]


def read_retention(scene: Scene) -> str:
    resource = {"resource_type": 2, "resource_name": scene.name, "configuration_keys": ["retention.ms"]}
    (result,) = scene.client.request("describe_configs", 4, resources=[resource]).results
    return "".join(config.value for config in result.configs)


def creation(id: str, options: str, fields: dict[str, str], observe, expected, refusal="", prepare=str) -> Case:
    browse = fill("/new-topic", ("Create topic", {"name": "{name}", **fields}))
    return Case(id, prepare, f"topics create {{name}} {options}", browse, observe, expected, refusal)


def addition(id: str, count: str, expected: int, refusal: str = "") -> Case:
    browse = fill("/topics/{name}/add-partitions", ("Add partitions", {"count": count}))
    return Case(id, create, f"topics alter {{name}} -p {count}", browse, count_partitions, expected, refusal)


def retention(id: str, value: str, expected: str, refusal: str = "") -> Case:
    steps = [("Save", {"value": value}), *[("Change and delete data", {})] * (not refusal)]
    browse = fill("/topics/{name}/settings?setting=retention.ms", *steps)
    return Case(id, create, f"topics alter {{name}} -c retention.ms={value}", browse, read_retention, expected, refusal)


def reset(option: str, strategy: str, value: str, expected: int = COMMITTED, refusal: str = "") -> Case:
    steps = [("Preview", {"strategy": strategy, "value": value}), *[("Apply", {})] * (not refusal)]
    command = f"groups reset-offsets {{name}} --all-topics --execute {option}" + f"='{value}'" * bool(value)
    browse = fill("/groups/{name}/reset-offsets", *steps)
    return Case(f"reset to {strategy} {value}", create, command, browse, read_committed, expected, refusal)


PURGE = fill(
    "/topics/{name}/delete-records", ("Preview", {"strategy": "latest"}), ("Delete 2,000", {"confirmation": "{name}"})
)
DELETE_GROUP = fill("/groups/{name}/delete", ("Delete group", {}))
STOP = "Stop all of its consumers"

CASES = [
    creation("create a topic", "-c retention.ms=7d", {"settings": "retention.ms=7d"}, read_retention, "604800000"),
    addition("add partitions", "3", 3),
    Case(
        "add partitions to an internal topic",
        create,
        "topics alter __consumer_offsets -p 3",
        fill("/topics/__consumer_offsets/add-partitions"),
        lambda scene: count_partitions(scene, "__consumer_offsets"),
        2,
        "is internal",
    ),
    retention("change a setting", "36500d", "3153600000000"),
    Case(
        "delete a topic",
        create,
        "topics delete {name}",
        fill("/topics/{name}/delete", ("Delete topic", {"confirmation": "{name}"})),
        count_partitions,
        0,
    ),
    Case("delete records", create, "topics purge {name} --yes", PURGE, read_start, RECORDS),
    Case(
        "delete records of a compacted topic",
        lambda scene: create(scene, **{"cleanup.policy": "compact"}),
        "topics purge {name} --yes",
        fill("/topics/{name}/delete-records"),
        read_start,
        0,
        "only if cleanup.policy includes delete",
    ),
    reset("--to-datetime", "time", str(START_MS // 1000 + 5), 1005),
    reset("--to-datetime", "time", "2027", refusal="Invalid time '2027'"),
    reset("--to-offset", "offset", "1,500", 1500),
    Case(
        "reset an active group",
        create_with_member,
        "groups reset-offsets {name} --all-topics --to-earliest --execute",
        fill("/groups/{name}/reset-offsets", ("Preview", {}), ("Apply", {})),
        read_committed,
        COMMITTED,
        STOP,
    ),
    Case("delete a group", create, "groups delete {name}", DELETE_GROUP, read_committed, -1),
    *sized(
        [],
        full=[
            creation("create with partitions", "-p 3", {"partitions": "3"}, count_partitions, 3),
            creation("create without partitions", "-p 0", {"partitions": "0"}, count_partitions, 0, "greater than 0"),
            creation("create again", "-p 3", {"partitions": "3"}, count_partitions, 1, "already exists", create),
            addition("add no partitions", "1", 1, "already has 1"),
            retention("change a setting to an unknown unit", "1M", "-1", "expected a whole number"),
            reset("--to-earliest", "earliest", "", 0),
            reset("--to-latest", "latest", "", RECORDS),
            reset("--to-datetime", "time", "20270106", 1000),
            reset("--to-datetime", "time", "2027-01-06 00:00:02.000 UTC", 1002),
            reset("--to-offset", "offset", "1,5", refusal="Invalid offset '1,5'"),
            reset("--shift-by", "shift", "-2", COMMITTED - 2),
            Case(
                "skip a record",
                create,
                "groups reset-offsets {name} --topic {name}:0 --to-offset 1,501 --execute",
                fill("/groups/{name}/skip?partition=0&offset=1,500", ("Skip", {})),
                read_committed,
                1501,
            ),
            Case(
                "delete an active group",
                create_with_member,
                "groups delete {name}",
                DELETE_GROUP,
                read_committed,
                COMMITTED,
                STOP,
            ),
        ],
    ),
]
