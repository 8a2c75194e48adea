"""The bounds on client-supplied regular expressions."""

import pytest

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.runtime.regex import compile_regex


@pytest.mark.parametrize(("part", "count"), [("a{0,1000}", 3), ("a{1000,}", 3), ("a?", 3000), (r"\PL|", 100)])
def test_regex_that_is_slow_to_compile_is_rejected(part, count):
    compile_regex(part + "".join(f"|topic-{index}.*" for index in range(1000)), "regex")
    with pytest.raises(CoordinatorError):
        compile_regex(part * count, "regex")


def test_regex_cannot_capture_many_groups():
    assert compile_regex("(.?)" * 100, "regex").groups == 0
    with pytest.raises(CoordinatorError):
        compile_regex("".join(f"(?P<g{index}>.?)" for index in range(100)), "regex")
