"""The release workflow cannot publish by accident."""

from pathlib import Path

import yaml

WORKFLOW = yaml.load((Path(__file__).parents[3] / ".github/workflows/release.yml").read_text(), yaml.BaseLoader)
JOBS = WORKFLOW["jobs"]


def list_prerequisites(name: str) -> set[str]:
    needs = JOBS[name].get("needs", [])
    direct = {needs} if isinstance(needs, str) else set(needs)
    return direct.union(*map(list_prerequisites, direct))


def test_publishing_needs_a_request_and_every_earlier_job() -> None:
    assert list(WORKFLOW["on"]) == ["workflow_dispatch"]
    assert WORKFLOW["on"]["workflow_dispatch"]["inputs"]["publish"]["default"] == "false"
    assert WORKFLOW["permissions"] == {"contents": "read"}
    for index, (name, job) in enumerate(JOBS.items()):
        if "permissions" in job:
            assert (job["if"], job["environment"]) == ("inputs.publish", "release")
            assert list_prerequisites(name) == set(list(JOBS)[:index])
