"""Client input cannot make a log line arbitrarily long."""

import logging

from odradek.broker.runtime.loggers import MAX_MESSAGE_LENGTH, SingleLineFormatter


def test_long_message_keeps_its_start_and_end():
    record = logging.makeLogRecord({"msg": "joined member=%s reason=new", "args": ("m" * 32_000,)})
    line = SingleLineFormatter().format(record)
    assert line.startswith("joined member=m") and line.endswith("m reason=new")
    assert len(line) < MAX_MESSAGE_LENGTH + 50
