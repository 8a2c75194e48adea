"""Tests for message framing between the broker and its cleaner processes."""

from __future__ import annotations

import pytest

from odradek.broker.background.cleaner.ipc import (
    MAX_MESSAGE_BYTES,
    CleanFailure,
    CleanFailureKind,
    CleanRequest,
    IpcDecoder,
    MalformedIpcMessage,
    SetRateRequest,
    encode_message,
)

MESSAGES = [
    CleanRequest(("task", 1), float("inf")),
    SetRateRequest(5.5),
    CleanFailure(CleanFailureKind.DISK, "EIO", "trace"),
]


def test_messages_decode_across_arbitrary_chunk_boundaries() -> None:
    data = b"".join(map(encode_message, MESSAGES))
    whole, bytewise = IpcDecoder(), IpcDecoder()
    assert list(whole.feed(data)) == MESSAGES
    assert [
        message for position in range(len(data)) for message in bytewise.feed(data[position : position + 1])
    ] == MESSAGES


def test_malformed_messages_are_rejected() -> None:
    with pytest.raises(MalformedIpcMessage):
        list(IpcDecoder().feed((MAX_MESSAGE_BYTES + 1).to_bytes(4, "big")))
    with pytest.raises(MalformedIpcMessage):
        list(IpcDecoder().feed(b"\0\0\0\5hello"))
