"""Break points change neither the text of a name nor its escaping."""

from __future__ import annotations

import re

import pytest
from markupsafe import Markup, escape

from odradek.broker.web.console.layout import add_break_points


@pytest.mark.parametrize("name", ["com.example.orders_by_region", "abc.<script>alert('x')</script>.def", "&" * 40])
def test_only_break_points_are_added(name: str) -> None:
    link = Markup('<a href="/{0}">{0}</a>').format(name)
    for content in (name, link):
        result = add_break_points(content)
        assert result != escape(content) == re.sub(r'<wbr>|<span class="long-word">|</span>', "", result)
    assert add_break_points(link).startswith(link.partition(">")[0])
