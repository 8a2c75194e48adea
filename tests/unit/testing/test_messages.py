"""Encoding of the embedded broker's startup handshake."""

from __future__ import annotations

import pytest

from odradek.testing._messages import StartRequest, StartupFailure, StartupInfo, decode_message, encode_message


@pytest.mark.parametrize(
    "message",
    [
        StartRequest({"listeners": "PLAINTEXT://127.0.0.1:1", "odd": "a=b\nc"}, "/tmp/x", 5, []),
        StartupInfo("127.0.0.1:1", None, ["Unknown configuration key"]),
        StartupFailure("Invalid value ä for\nconfiguration"),
    ],
)
def test_message_round_trips_as_one_line(message: StartRequest | StartupInfo | StartupFailure):
    line = encode_message(message)
    assert line.endswith(b"\n") and line.count(b"\n") == 1
    assert decode_message(line) == message
    assert type(decode_message(line)) is type(message)
