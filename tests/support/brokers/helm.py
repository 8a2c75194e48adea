"""Renders the Helm chart, with the values files that its guide shows."""

from __future__ import annotations

import json
import re
import subprocess
from typing import Any

import yaml

from tests.support.brokers.process import ROOT
from tests.support.runner.prerequisites import find_program

CHART = ROOT / "docker" / "helm" / "odradek"
GUIDE = (ROOT / "docs" / "how-to" / "kubernetes.md").read_text(encoding="utf-8")
EXAMPLES = {name: yaml.safe_load(text) for name, text in re.findall(r"```yaml\n# (\w+)\.yaml\n(.*?)```", GUIDE, re.S)}
"""The values files of the guide by name. No two of them have the same top-level key."""

Manifests = dict[str, Any]
"""Resources by `kind/name`."""


class HelmError(Exception):
    """Helm has failed. The message is its error output."""


def run_helm(*arguments: object, examples: str = "", **values: Any) -> str:
    """Run Helm in the namespace kafka, with the examples in a space-separated list and further top-level values."""
    values = {key: value for name in examples.split() for key, value in EXAMPLES[name].items()} | values
    command = [find_program("helm", target="helm"), "--namespace=kafka", *map(str, arguments), "--values=-"]
    result = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, timeout=180, check=False)
    if result.returncode:
        raise HelmError(result.stdout + result.stderr)
    return result.stdout


def render(examples: str = "", overrides: str = "", **values: Any) -> Manifests:
    """Render the release odradek. `overrides` has the syntax of Helm's --set option."""
    text = run_helm("template", "odradek", CHART, f"--set={overrides}", examples=examples, **values)
    resources = filter(None, yaml.load_all(text, yaml.CSafeLoader))
    return {f"{resource['kind']}/{resource['metadata']['name']}": resource for resource in resources}
