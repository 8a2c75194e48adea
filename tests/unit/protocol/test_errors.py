"""The error table. test_kafka_definitions.py compares its codes with Kafka's."""

from odradek.protocol.errors import ErrorCode


def test_every_error_has_a_message() -> None:
    for code in ErrorCode:
        assert code.text.endswith(".")
