"""Retakes docs/console.webp: `python -m tests.integration.console.screenshot`.

This takes about three minutes, because a group is reported as stuck only after two.
"""

from __future__ import annotations

import base64
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from threading import Event

from confluent_kafka import Consumer, Producer, TopicPartition
from playwright.sync_api import sync_playwright

from tests.integration.console.conftest import base_url
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import eventually
from tests.support.runner.prerequisites import require_program

TARGET = Path(__file__).parents[3] / "docs" / "console.webp"
TOPICS_BY_GROUP = {"billing": "orders", "ledger": "payments", "analytics": "clicks"}
POISON_OFFSET = 117
WIDTH = 1280


def run_clients(bootstrap: str, stopped: Event) -> None:
    """`billing` never commits past one record, `ledger` waits for an open transaction, and `analytics` is healthy."""
    config, rng = {"bootstrap.servers": bootstrap, "log_level": 3}, Random(1)
    producer = Producer(config)
    checkout = Producer(config | {"transactional.id": "checkout-7", "transaction.timeout.ms": 900_000})
    checkout.init_transactions()
    checkout.begin_transaction()
    config |= {"enable.auto.commit": False, "auto.offset.reset": "earliest"}
    consumers = {group: Consumer(config | {"group.id": group, "client.id": f"{group}-1"}) for group in TOPICS_BY_GROUP}
    for group, topic in TOPICS_BY_GROUP.items():
        consumers[group].subscribe([topic])
    while not stopped.wait(0.5):
        for group, topic in TOPICS_BY_GROUP.items():
            for _ in range(rng.randrange(400 if topic == "clicks" else 40)):
                producer.produce(topic, rng.randbytes(300))
            if not (records := consumers[group].consume(10_000, 0)):
                continue
            end = records[-1].offset() + 1
            offset = min(end, POISON_OFFSET) if group == "billing" else end
            consumers[group].commit(offsets=[TopicPartition(topic, 0, offset)])
            if group == "ledger":
                checkout.produce(topic, b"never committed")
        producer.poll(0)


def capture(url: str) -> bytes:
    """Return the overview's problems and traffic as WebP."""
    executable = require_program("chromium-headless-shell", "chromium", "chromium-browser", package="chromium")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=executable, args=["--font-render-hinting=none"])
        page = browser.new_page(viewport={"width": WIDTH, "height": 2000})
        page.goto(url)
        height = page.locator("#topics").bounding_box()["y"] - 8
        clip = {"x": 0, "y": 0, "width": WIDTH, "height": height, "scale": 1.5}
        session = page.context.new_cdp_session(page)
        return base64.b64decode(session.send("Page.captureScreenshot", {"format": "webp", "clip": clip})["data"])


def main() -> None:
    stopped = Event()
    with TemporaryDirectory() as path, closing(BrokerProcess(Path(path))) as broker, ThreadPoolExecutor() as pool:
        broker.start()
        with broker.connect() as client:
            for topic in TOPICS_BY_GROUP.values():
                client.create_topic(topic)

        def has_only_stuck_groups() -> bool:
            issues = json.loads(broker.http_get("/status.json"))["broker"]["health"]["issues"]
            assert {issue["group_id"] for issue in issues} == {"billing", "ledger"}, issues
            return True

        pool.submit(run_clients, broker.bootstrap, stopped)
        try:
            eventually(has_only_stuck_groups, timeout_s=280, interval_s=5)
            TARGET.write_bytes(capture(base_url(broker)))
        finally:
            stopped.set()


if __name__ == "__main__":
    main()
