"""Standard output helpers."""

from __future__ import annotations

import io
import sys

import pytest

from odradek.broker.tools.cli.output import print_json, write_stdout_bytes


def test_json_is_one_line(capsys):
    print_json({"topic": "ä", "partitions": [1]})
    assert capsys.readouterr().out == '{"topic":"ä","partitions":[1]}\n'


def test_write_all_retries_short_writes(monkeypatch: pytest.MonkeyPatch):
    class Pipe(io.RawIOBase):
        """Accepts four bytes per write, like a pipe write cut short by a signal or a closed reader."""

        written = b""

        def write(self, data) -> int:
            self.written += bytes(data[:4])
            return len(data[:4])

    class Output:
        buffer = Pipe()

    monkeypatch.setattr(sys, "stdout", Output)
    write_stdout_bytes(b"more than four")
    assert Output.buffer.written == b"more than four"
