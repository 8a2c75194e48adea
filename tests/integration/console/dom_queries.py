"""JavaScript snippets and helpers that inspect the rendered page."""

from __future__ import annotations

from typing import Any

from playwright.sync_api import Page

TABLE = """
Object.fromEntries([...document.querySelectorAll('#%s-table tbody tr')].map(row =>
    [row.cells[0].querySelector('a')?.textContent ?? row.cells[0].textContent,
     Object.fromEntries([...row.cells].map((cell, index) =>
        [cell.closest('table').tHead.rows[0].cells[index].textContent, cell.textContent]))]))
"""

FOCUSED = """(() => {
    const node = document.activeElement;
    if (!node || node === document.body) return null;
    const style = getComputedStyle(node), box = node.getBoundingClientRect();
    return {index: [...document.querySelectorAll('*')].indexOf(node), html: node.outerHTML.slice(0, 120),
            hasOutline: style.outlineStyle !== 'none' && parseFloat(style.outlineWidth) >= 2,
            isInViewport: box.width > 0 && box.height > 0 && box.top < innerHeight && box.bottom > 0
                  && box.left < innerWidth && box.right > 0};
})()"""

FOCUSABLE = """[...document.querySelectorAll('a[href], button, input:not([type=hidden]), [tabindex="0"]')]
    .filter(node => node.checkVisibility()).map(node => [...document.querySelectorAll('*')].indexOf(node))"""

# Every visible text node, with its color and the nearest opaque background color.
TEXT_COLORS = """(() => {
    const opaque = color => !/^rgba\\(.*, 0\\)$/.test(color) && color !== 'transparent';
    const found = [], walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    while (walker.nextNode()) {
        const text = walker.currentNode.data.trim(), node = walker.currentNode.parentElement;
        const box = node.getBoundingClientRect();
        if (!text || !node.checkVisibility() || box.width < 2) continue;
        if (node.closest('.visually-hidden, title, progress')) continue;
        let ancestor = node;
        while (ancestor && !opaque(getComputedStyle(ancestor).backgroundColor)) ancestor = ancestor.parentElement;
        found.push([text.slice(0, 40), getComputedStyle(node).color, getComputedStyle(ancestor).backgroundColor]);
    }
    return found;
})()"""

# Elements that extend past the right edge of the viewport, except inside scrollable tables.
OVERFLOWING = """[...document.querySelectorAll('body *')].filter(node =>
    node.getBoundingClientRect().right > innerWidth + 1 && !node.closest('.table-container') && node.checkVisibility())
    .map(node => node.outerHTML.slice(0, 120))"""

# Tables that must be scrolled to see all of their columns.
CLIPPED_TABLES = """[...document.querySelectorAll('.table-container')]
    .filter(node => node.scrollWidth > node.clientWidth).map(node => node.id)"""

# Words of ordinary length that are split across lines, except in the contents of records and schemas.
SPLIT_WORDS = """(() => {
    const found = [], range = new Range(), walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    while (walker.nextNode()) {
        const node = walker.currentNode;
        if (node.parentElement.closest('.excerpt, .record-content, :is(.health, #recent-logs) .long-word')) continue;
        for (const {0: word, index} of node.data.matchAll(/[A-Za-z0-9]+/g)) {
            range.setStart(node, index);
            range.setEnd(node, index + word.length);
            if (word.length <= 24 && range.getClientRects().length > 1) found.push(word);
        }
    }
    return found;
})()"""


def table(page: Page, name: str) -> dict[str, dict[str, str]]:
    """Return a table's cell text, keyed by row header and then by column header."""
    return dict(page.evaluate(TABLE % name))


def text(page: Page, selector: str = "body") -> str:
    """Return an element's rendered text, once the page has loaded."""
    page.wait_for_load_state()
    return page.locator(selector).inner_text().replace("\u00a0", " ")


def contrast(foreground: str, background: str) -> float:
    """Compute the WCAG 2.2 contrast ratio of two CSS rgb() colors."""
    darker, lighter = sorted((_luminance(foreground), _luminance(background)))
    return (lighter + 0.05) / (darker + 0.05)


def _luminance(color: str) -> float:
    parts: list[Any] = color[color.index("(") + 1 : color.index(")")].split(",")
    red, green, blue = (
        part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4
        for part in (float(part) / 255 for part in parts[:3])
    )
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue
