"""Log formatting and initial log levels."""

from __future__ import annotations

import io
import logging
from collections.abc import Iterator

import pytest

from odradek.broker.runtime.loggers import configure_logging, set_initial_levels


@pytest.fixture
def stream(monkeypatch: pytest.MonkeyPatch) -> Iterator[io.StringIO]:
    stream = io.StringIO()
    before = logging.root.handlers[:], logging.root.level
    configure_logging(logging.StreamHandler(stream))
    yield stream
    logging.root.handlers[:], logging.root.level = before


def test_control_characters_are_escaped(stream: io.StringIO) -> None:
    logging.getLogger("here").warning("group deleted group=%s", "g\n2026-11-30 ERROR forged\x1b[31m\x85ü")
    [line] = stream.getvalue().splitlines()
    assert line.endswith("WARNING here group deleted group=g\\x0a2026-11-30 ERROR forged\\x1b[31m\\x85ü")


def test_a_traceback_keeps_its_lines(stream: io.StringIO) -> None:
    try:
        raise ValueError("why")
    except ValueError:
        logging.getLogger("here").exception("failed")
    first, *others = stream.getvalue().splitlines()
    assert first.endswith("ERROR here failed")
    assert others[0] == "Traceback (most recent call last):" and others[-1] == "ValueError: why"


def test_configured_levels_apply_only_to_broker_loggers(stream: io.StringIO) -> None:
    broker_logger, kafka_logger = logging.getLogger("odradek.made.up"), logging.getLogger("kafka.server.KafkaApis")
    set_initial_levels([("root", "OFF"), ("odradek.made", "DEBUG"), (kafka_logger.name, "ALL")])
    try:
        broker_logger.debug("logged")
        kafka_logger.critical("not logged")
        assert [line.split(" ", 2)[2] for line in stream.getvalue().splitlines()] == ["DEBUG odradek.made.up logged"]
    finally:
        logging.getLogger("odradek.made").setLevel(logging.NOTSET)


@pytest.mark.parametrize("name", ["broker.coordinator", "storage"])
def test_configured_logger_names_may_omit_the_package_prefix(name: str) -> None:
    set_initial_levels([(name, "DEBUG")])
    try:
        assert logging.getLogger(f"odradek.{name}.child").getEffectiveLevel() == logging.DEBUG
        assert logging.getLogger(name).level == logging.NOTSET
    finally:
        logging.getLogger(f"odradek.{name}").setLevel(logging.NOTSET)
