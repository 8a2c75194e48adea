"""Option parsing shared by all commands."""

import pytest

from odradek.broker.tools.cli import main
from odradek.broker.tools.cli.options import parse_non_negative_int

HUGE_NUMBER = "9" * 5000


@pytest.mark.parametrize("text", ["", "-1", "+1", "1.5", "0x1", " 1", "²"])
def test_non_decimal_input_returns_none(text):
    assert parse_non_negative_int(text) is None


def test_numbers_of_any_length_are_parsed():
    assert parse_non_negative_int("0017") == 17
    assert parse_non_negative_int(HUGE_NUMBER) > 1 << 64


@pytest.mark.parametrize(
    "arguments",
    [
        ("produce", "--delay-ms", HUGE_NUMBER),
        ("produce", "--producer-property", f"batch.size={HUGE_NUMBER}"),
        ("consume", "--partition", "0", "--offset", HUGE_NUMBER),
    ],
    ids=lambda arguments: " ".join(arguments)[:30],
)
def test_commands_accept_numbers_beyond_int_digit_limit(arguments, capsys):
    assert main([*arguments, "--topic", "t", "--bootstrap-server", "127.0.0.1:1"]) == 1
    assert "cannot connect" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [("produce", "--delay", "5"), ("consume", "--max-mess=1")], ids=" ".join)
def test_abbreviated_options_are_rejected(arguments, capsys):
    """As in Kafka's tools, `--delay` is not short for `--delay-ms`; the user might have meant seconds."""
    assert main([*arguments, "--topic", "t", "--bootstrap-server", "127.0.0.1:1"]) == 1
    assert f"unrecognized arguments: {arguments[1].partition('=')[0]}; did you mean" in capsys.readouterr().err


def test_leading_zeros_do_not_count_towards_digit_limit():
    assert parse_non_negative_int("0" * 5000 + "5") == 5
    assert parse_non_negative_int("0" * 5000) == 0
