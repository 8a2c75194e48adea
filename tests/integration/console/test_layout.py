"""Every page is readable with long names, on a laptop and on a phone."""

from __future__ import annotations

from playwright.sync_api import Page, expect

from tests.integration.console import long_names
from tests.integration.console.conftest import SHARED_PROPERTIES
from tests.integration.console.deployments import Deployment, secure
from tests.integration.console.dom_queries import CLIPPED_TABLES, OVERFLOWING, SPLIT_WORDS
from tests.integration.console.test_browser import PHONE, REFRESH_NOW, reload_until
from tests.support.brokers.process import BrokerProcess

LAPTOP = {"width": 1360, "height": 768}
MISLABELLED_CELLS = """[...document.querySelectorAll('.stacked td:not(.row-action)')].filter(cell => !cell.dataset.label
    || !cell.closest('table').rows[0].cells[cell.cellIndex].textContent.includes(cell.dataset.label))
    .map(cell => cell.outerHTML)"""
FAULTS = f"[{OVERFLOWING}, {CLIPPED_TABLES}, {SPLIT_WORDS}, {MISLABELLED_CELLS}].flat()"


def test_long_names_hide_no_column_and_split_no_word(broker: BrokerProcess, page: Page) -> None:
    broker.properties |= SHARED_PROPERTIES
    secure(broker)
    registry_url = broker.enable_schema_registry()
    broker.start()
    site = Deployment([broker], is_secured=True)
    paths = long_names.populate(site, registry_url)
    page.set_extra_http_headers(site.login_headers("admin"))
    faults, sizes = {}, [LAPTOP, PHONE]
    for name, path in paths.items():
        assert page.goto(site.url + path).ok, name
        page.evaluate("document.querySelectorAll('details').forEach(node => node.open = true)")
        for size in sizes:
            page.set_viewport_size(size)
            if found := page.evaluate(FAULTS):
                faults[name, size["width"]] = found
        sizes.reverse()  # saves a resize
    assert faults == {}

    reload_until(page, site.url + paths["topic"], page.locator("#subjects a").count, "link to the subject")
    page.locator("#subjects a").click()
    expect(page.locator("h1")).to_have_text(long_names.SUBJECT)

    # The lookup of a topic that was then created is set apart, unlike that of a topic that is still missing.
    page.goto(site.url)
    expect(page.locator("#request-errors-table")).to_contain_text(f"{long_names.TOPIC}.dead_letters")
    expected = page.locator("#expected-errors tr", has_text="Metadata").get_by_text(long_names.TOPIC).first
    expect(expected).to_be_hidden()
    page.locator("summary").click()
    page.evaluate(f"document.title = 'stale'; {REFRESH_NOW}")
    expect(page).not_to_have_title("stale")
    expect(expected).to_be_visible()
