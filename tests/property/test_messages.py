"""The compiled and interpreted codecs agree on every message version, including malformed input."""

from collections.abc import Callable, Iterator
from importlib import import_module
from pkgutil import iter_modules
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import odradek.protocol.stored
from odradek.protocol.codec.interpreter import decode_interpreted, encode_interpreted
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ProtocolError
from odradek.protocol.messages import REQUESTS, RESPONSES
from tests.support.runner.sweeps import sampled, sized

Strategy = Callable[..., st.SearchStrategy[Any]]


def _stored_message_types() -> Iterator[Any]:
    for entry in iter_modules(odradek.protocol.stored.__path__):
        module = import_module(f"odradek.protocol.stored.{entry.name}")
        for value in vars(module).values():
            if isinstance(value, type) and value.__module__ == module.__name__ and hasattr(value, "MIN_VERSION"):
                yield value


# Maximum truncation points per message. Short messages are truncated at every byte; long ones are sampled.
MAX_TRUNCATIONS = 500
MESSAGE_TYPES = [*REQUESTS.values(), *RESPONSES.values(), *_stored_message_types()]


def _name(message_type: type) -> str:
    return message_type.__name__


def _versions(message_type: Any) -> range:
    return range(message_type.MIN_VERSION, message_type.MAX_VERSION + 1)


def _outcome(parse: Callable[..., Any], message_type: type, version: int, data: bytes) -> Any:
    """Return the decoded message, or the ProtocolError class if the data is malformed."""
    try:
        return parse(message_type, version, data)
    except ProtocolError:
        return ProtocolError


@pytest.mark.parametrize("message_type", MESSAGE_TYPES, ids=_name)
def test_codecs_encode_identically_and_round_trip(message_type: Any, messages: Strategy) -> None:
    def check(version: int) -> None:
        @given(messages(message_type, version))
        @settings(max_examples=sized(3, full=6))
        def check_version(message: Any) -> None:
            data = encode_bytes(message, version)
            assert data == encode_interpreted(message, version)
            assert decode(message_type, version, data) == message
            assert decode_interpreted(message_type, version, data) == message

        check_version()

    for version in {*sampled(_versions(message_type), one_in=3), message_type.MAX_VERSION}:
        check(version)


@pytest.mark.sampled(one_in=8)
@pytest.mark.parametrize("message_type", MESSAGE_TYPES, ids=_name)
def test_truncated_message_is_malformed(message_type: Any, messages: Strategy) -> None:
    @given(st.data())
    @settings(max_examples=2)
    def check(data: st.DataObject) -> None:
        version = data.draw(st.sampled_from(_versions(message_type)))
        whole = encode_bytes(data.draw(messages(message_type, version)), version)
        for length in range(len(whole) - 1, -1, -(1 + len(whole) // MAX_TRUNCATIONS)):
            assert _outcome(decode, message_type, version, whole[:length]) is ProtocolError

    check()


@pytest.mark.sampled(one_in=8)
@pytest.mark.parametrize("message_type", MESSAGE_TYPES, ids=_name)
def test_codecs_agree_on_corrupt_input(message_type: Any, messages: Strategy) -> None:
    @given(st.data())
    @settings(max_examples=sized(4, full=8))
    def check(data: st.DataObject) -> None:
        version = data.draw(st.sampled_from(_versions(message_type)))
        corrupt = bytearray(encode_bytes(data.draw(messages(message_type, version)), version) or b"\0")
        for _ in range(data.draw(st.integers(1, 3))):
            position = data.draw(st.integers(0, len(corrupt) - 1))
            corrupt[position] = data.draw(st.sampled_from([0, 1, 127, 128, 254, 255]))
        expected = _outcome(decode_interpreted, message_type, version, bytes(corrupt))
        assert _outcome(decode, message_type, version, bytes(corrupt)) == expected

    check()


@pytest.mark.sampled(one_in=8)
@pytest.mark.parametrize("message_type", MESSAGE_TYPES, ids=_name)
def test_arbitrary_bytes_raise_only_protocol_error(message_type: Any) -> None:
    @given(st.sampled_from(_versions(message_type)), st.binary(max_size=64))
    @settings(max_examples=sized(4, full=8))
    def check(version: int, data: bytes) -> None:
        assert _outcome(decode, message_type, version, data) == _outcome(
            decode_interpreted, message_type, version, data
        )

    check()
