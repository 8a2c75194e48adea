"""Retakes docs/console.webp from the demo: `python -m tests.integration.console.screenshot`."""

from __future__ import annotations

import base64
import json
import subprocess
import sys
import time
from pathlib import Path
from urllib.request import urlopen

from playwright.sync_api import sync_playwright

from tests.support.runner.prerequisites import require_program

TARGET = Path(__file__).parents[3] / "docs" / "console.webp"
WIDTH = 1280
TRAFFIC_S = 60


def capture(url: str) -> bytes:
    """Return the overview's problems as WebP."""
    executable = require_program("chromium-headless-shell", "chromium", "chromium-browser", package="chromium")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=executable, args=["--font-render-hinting=none"])
        page = browser.new_page(viewport={"width": WIDTH, "height": 2000})
        page.goto(url)
        height = page.get_by_role("table").first.bounding_box()["y"] - 4
        clip = {"x": 0, "y": 0, "width": WIDTH, "height": height, "scale": 1.5}
        session = page.context.new_cdp_session(page)
        return base64.b64decode(session.send("Page.captureScreenshot", {"format": "webp", "clip": clip})["data"])


def main() -> None:
    command = [sys.executable, "-m", "odradek", "dev", "--demo", "--port=0", "--control-port=0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            control_url = next(line for line in process.stdout if "Control API" in line).split()[-1]
            time.sleep(TRAFFIC_S)  # lets the lag grow
            with urlopen(control_url) as response:
                TARGET.write_bytes(capture(json.load(response)["console_url"]))
        finally:
            process.terminate()


if __name__ == "__main__":
    main()
