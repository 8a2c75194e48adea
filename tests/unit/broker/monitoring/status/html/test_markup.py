"""HTML element construction and escaping."""

from __future__ import annotations

from odradek.broker.monitoring.status.html.markup import Html, element, join

HOSTILE = "</td><script>alert('x')</script>\"&"


def test_text_and_attributes_are_escaped() -> None:
    escaped = "&lt;/td&gt;&lt;script&gt;alert(&#x27;x&#x27;)&lt;/script&gt;&quot;&amp;"
    assert element("p", HOSTILE) == f"<p>{escaped}</p>"
    assert element("p", [HOSTILE, ("b", 1)]) == f"<p>{escaped}b1</p>"
    assert element("a", href=HOSTILE) == f'<a href="{escaped}"></a>'
    assert join([HOSTILE]) == escaped


def test_html_is_not_escaped_again() -> None:
    assert element("p", element("b", "x"), None, Html("<i></i>")) == "<p><b>x</b><i></i></p>"


def test_attribute_names_and_boolean_attributes() -> None:
    assert (
        element("input", class_="a", aria_label="b", hidden=True, checked=False, id=None, tabindex=-1)
        == '<input class="a" aria-label="b" hidden tabindex="-1">'
    )
