"""The stylesheet meets WCAG contrast requirements in light and dark mode."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import odradek.broker.web.console

STYLE = (Path(odradek.broker.web.console.__file__).parent / "assets" / "style.css").read_text()
TEXT_CONTRAST, GRAPHICS_CONTRAST = 4.5, 3.0
"""WCAG 2.2 AA: 1.4.3 and 1.4.11."""

TEXT_COLOR_PAIRS = [
    ("text", "page"),
    ("text", "card"),
    ("text", "track"),
    ("muted", "page"),
    ("muted", "card"),
    ("link", "page"),
    ("link", "card"),
    *((level, f"{level}-soft") for level in ("ok", "warning", "error")),
    ("error", "page"),
]
GRAPHICS_COLOR_PAIRS = [
    ("fill", "card"),
    ("fill", "track"),
    ("warning", "track"),
    ("focus", "page"),
    ("focus", "card"),
    ("muted", "card"),
    *((level, "card") for level in ("ok", "warning", "error")),
]


def colors() -> dict[str, dict[str, str]]:
    """Return the color variables of the light and dark themes."""
    blocks = re.findall(r":root \{(.*?)\}", STYLE, re.DOTALL)
    light, dark = (dict(re.findall(r"--([\w-]+): (#[0-9a-f]{6});", block)) for block in blocks)
    assert light.keys() == dark.keys()
    return {"light": light, "dark": dark}


def luminance(color: str) -> float:
    parts = (int(color[start : start + 2], 16) / 255 for start in (1, 3, 5))
    red, green, blue = (part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def contrast(one: str, other: str) -> float:
    darker, lighter = sorted((luminance(one), luminance(other)))
    return (lighter + 0.05) / (darker + 0.05)


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize(("foreground", "background"), TEXT_COLOR_PAIRS)
def test_text_contrast(scheme: str, foreground: str, background: str) -> None:
    palette = colors()[scheme]
    assert contrast(palette[foreground], palette[background]) >= TEXT_CONTRAST


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize(("foreground", "background"), GRAPHICS_COLOR_PAIRS)
def test_graphics_and_focus_contrast(scheme: str, foreground: str, background: str) -> None:
    palette = colors()[scheme]
    assert contrast(palette[foreground], palette[background]) >= GRAPHICS_CONTRAST


def test_all_colors_use_variables() -> None:
    css_without_variables = re.sub(r":root \{.*?\}", "", STYLE, flags=re.DOTALL)
    assert not re.findall(r"#[0-9a-fA-F]{3,8}\b|rgba?\(|hsla?\(", css_without_variables)


def test_stylesheet_has_no_external_resources() -> None:
    assert "url(" not in STYLE
    assert "@import" not in STYLE
