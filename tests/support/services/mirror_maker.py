"""Runs MirrorMaker 2 with the configs of the migration guides."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.guides import code_blocks
from tests.support.services import java


@contextmanager
def running_mirror_maker(config: str, directory: Path) -> Iterator[None]:
    # The default also scans every class for plugins, three times, which takes minutes on a busy machine.
    config += "".join(f"{prefix}plugin.discovery=service_load\n" for prefix in ("", "old.", "new."))
    path = directory / "mm2.properties"
    path.write_text(config)
    command = java.command_line(
        "org.apache.kafka.connect.mirror.MirrorMaker", str(path), classpath_file=java.PREVIOUS_CLASSPATH_FILE
    )
    with (directory / "mm2.log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield
        finally:
            process.kill()


def guide_code(page: str, language: str, heading: str, old: BrokerProcess, new: BrokerProcess) -> list[str]:
    """Return the code of a section of a guide, with the addresses of two brokers."""
    blocks = code_blocks(f"how-to/{page}", language, heading)
    return [code.replace("old:9092", old.bootstrap).replace("new:9092", new.bootstrap) for code in blocks]


def build_reverse_config(old: BrokerProcess, new: BrokerProcess) -> str:
    """Return the config that copies the topics `orders` and `payments` back to Kafka."""
    [config] = guide_code("migrate", "properties", "Copy topics", old, new)
    [reverse] = guide_code("live-migration", "properties", "Go back", old, new)
    return config.replace("old->new.enabled=true\n", reverse)
