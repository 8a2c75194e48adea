"""The cases of `test_operations.py` for topics, records and groups."""

from __future__ import annotations

from tests.integration.console.operation_case import Case, Scene
from tests.integration.console.test_actions import submit


def fill(path: str, *steps: tuple[str, dict[str, str]]):
    """Return a `browse` function that opens a form, checks its box, and submits it with each button and its fields."""

    def browse(page, scene: Scene) -> None:
        page.goto(path.format(name=scene.name))
        for button, fields in steps:
            for box in page.locator("input[type=checkbox]#confirmation").all():
                box.check()
            submit(page, button, **{field: value.format(name=scene.name) for field, value in fields.items()})

    return browse


def count_partitions(scene: Scene) -> int:
    return sum(len(topic.partitions) for topic in scene.client.metadata(None).topics if topic.name == scene.name)


CASES = [
    Case(
        "create a topic",
        lambda scene: None,
        "topics create {name} -p 3",
        fill("/new-topic", ("Create topic", {"name": "{name}", "partitions": "3"})),
        count_partitions,
        3,
    ),
]
