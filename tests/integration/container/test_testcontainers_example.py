"""The Testcontainers example passes with the real library, against Podman's Docker API."""

import sys

import pytest

from tests.support.brokers.process import ROOT
from tests.support.runner.sweeps import sized
from tests.support.services.podman import run_podman

EXAMPLE = ROOT / "examples" / "containers" / "test_kafka_container.py"


@pytest.mark.image
@pytest.mark.timeout(1200)
def test_example_passes() -> None:
    with run_podman() as podman:
        variables = [
            f"DOCKER_HOST={podman.url}",
            f"ODRADEK_IMAGE={podman.image}",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1",
            "TESTCONTAINERS_RYUK_DISABLED=true",  # its image would have to be downloaded
            "TESTCONTAINERS_CONNECTION_MODE=docker_host",  # even if these tests run in a container
            "TESTCONTAINERS_HOST_OVERRIDE=127.0.0.1",
        ]
        command = [sys.executable, "-m", "pytest", "--noconftest", "-p", "no:cacheprovider", EXAMPLE]
        assert " passed" in podman.run("env", *variables, *command, "-k", sized("with_kraft", full="")).stdout


def test_guide_shows_the_code_of_the_example() -> None:
    guide = (ROOT / "docs" / "how-to" / "containers.md").read_text()
    for part in guide.split("```python\n")[1].split("```")[0].split("\n\n\n"):
        assert part in EXAMPLE.read_text()
