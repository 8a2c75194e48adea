"""The console, the schema registry's API and the test fixtures."""

import contextlib
import html
import json
import re
from collections.abc import Callable
from functools import partial
from urllib.parse import urlencode

from odradek.testing import EmbeddedBroker
from tests.bench.harness import requests
from tests.bench.harness.brokers import time_first_record
from tests.bench.harness.report import log
from tests.bench.interfaces import peer
from tests.bench.interfaces.growth import create_groups
from tests.bench.interfaces.records import GREP, JQ
from tests.bench.interfaces.session import (
    KCAT_READ,
    TOPIC,
    Result,
    Session,
    check_count,
    connect_http,
    create_topics,
    request,
    time_call,
)
from tests.bench.interfaces.shapes import RARE_TOTAL

CONSOLE_PARTITIONS, CONSOLE_GROUPS = 1_000, 1_000
SUBJECTS = 200
FIXTURE_RECORDS = 20_000

RECORDS_PATH = f"/topics/{TOPIC}/records"
PAGES = ("/", "/broker", "/disks", "/topics", f"/topics/{TOPIC}", "/groups", "/groups/group-0000000", "/metrics")
RECORD_PAGES = {"records": ("", 50, '<tr id="record-'), "download": ("?download=1", 1000, "\n")}
"""The query, the most records in the response, and a text that occurs once per record."""
NEXT_LINK = re.compile(r'<a href="([^"]+)"(?:>Continue<| rel="next")')


def search(session: Session) -> None:
    """Follow the links of a search until it has covered the topic."""
    broker, limit = session.loaded_broker, RARE_TOTAL - 1
    expected = session.count_totals_above(limit)

    def follow(query: str) -> None:
        found: set[str] = set()
        with connect_http(f"{broker.host}:{broker.http_port}") as connection:
            while query:
                page = request(connection, RECORDS_PATH + query)
                found.update(re.findall(r'<tr id="record-(\d+-\d+)"', page))
                query = html.unescape(link[1]) if (link := NEXT_LINK.search(page)) else ""
        check_count(len(found), expected)

    broker.http_get(RECORDS_PATH)  # loads the console
    for name, text, peer_name, pipe in (
        ("text", session.shape.needle, "kcat, grep", GREP),
        ("field", f"{session.shape.field}>{limit}", "kcat, jq", JQ),
    ):
        ours = partial(time_call, follow, "?" + urlencode({name: text}))
        theirs = partial(session.run, KCAT_READ + pipe, broker, lines=expected, limit=limit)
        session.compare(f"console search, {name}", ours, peer_name, theirs)


def load_pages(session: Session) -> None:
    """Time the second and later requests for each page. The first one compiles its template."""
    with (
        session.run_broker(records=session.record_count) as broker,
        connect_http(f"{broker.host}:{broker.http_port}") as connection,
    ):
        create_topics(broker, session.scale(CONSOLE_PARTITIONS))
        create_groups(broker, TOPIC, session.scale(CONSOLE_GROUPS))

        def compare(name: str, path: str, peer_name: str, command: str, marker: str = "", count: int = 0) -> None:
            with session.attempt(name):
                page = request(connection, path)
                if marker:
                    check_count(page.count(marker), min(count, session.record_count))
                ours = partial(time_call, request, connection, path)
                session.compare(name, ours, peer_name, partial(session.run, command, broker))

        for path in PAGES:
            compare(f"console {path}", path, "kcat -L", "kcat -b {bootstrap} -L")
        for name, (query, count, marker) in RECORD_PAGES.items():
            command = f"{KCAT_READ} -c {count}"
            compare(f"console {name}", RECORDS_PATH + query, f"kcat -c {count}", command, marker, count)


def call_registry(session: Session) -> None:
    """Send one request at a time. Each registration has a new subject and a new schema."""
    count, subjects, ids = session.scale(SUBJECTS), [], []
    topic, _ = session.create_topic(has_schema=True)  # which also starts the schema process
    fields = [{"name": f"field{number}", "type": "string"} for number in range(6)]

    def create_body(doc: str, *added: dict[str, str]) -> dict[str, str]:
        return {"schema": json.dumps({"type": "record", "name": "Order", "doc": doc, "fields": [*fields, *added]})}

    with connect_http(session.registry) as connection, session.broker.connect() as client:
        call = partial(request, connection)

        def register(_: int) -> None:
            subjects.append(subject := session.create_name("subject"))
            ids.append(json.loads(call(f"/subjects/{subject}/versions", create_body(subject)))["id"])

        def check_compatibility(index: int) -> None:
            body = create_body(session.create_name("new"), {"name": "added", "type": "string", "default": ""})
            assert json.loads(call(f"/compatibility/subjects/{subjects[index]}/versions/latest", body))["is_compatible"]

        def repeat(step: Callable[[int], object]) -> Result:
            return time_call(list, map(step, range(count)))

        batch = requests.build_record_batch(len(json.dumps(create_body(topic))))
        write = partial(repeat, lambda _: client.append(topic, batch))
        session.compare("registry register", partial(repeat, register), "Produce, acks=all", write)
        check_count(len(set(ids)), len(subjects))
        for name, step in {
            "schema by id": lambda index: call(f"/schemas/ids/{ids[index]}"),
            "lookup": lambda index: call(f"/subjects/{subjects[index]}", create_body(subjects[index])),
            "compatibility": check_compatibility,
            "subjects": lambda _: call("/subjects"),
        }.items():
            constant = partial(repeat, lambda _: call("/schemas/types"))
            session.compare(f"registry {name}", partial(repeat, step), "GET /schemas/types", constant)


def use_fixtures(session: Session) -> None:
    if session.bench.options.checkout:
        log("the fixtures run in this process, so --checkout skips them")
        return

    def start() -> Result:
        with contextlib.closing(EmbeddedBroker()) as broker:
            return time_call(lambda: (broker.start(), broker.produce("first", "first")))

    def serve() -> Result:
        with session.open_broker() as broker:
            return Result(time_first_record(broker))

    session.compare("fixture startup", start, "odradek serve", serve)
    count, schema_type = session.scale_records(FIXTURE_RECORDS), session.shape.schema_type
    values = list(session.repeat(session.block.values, count))
    with EmbeddedBroker(schema_registry=True) as broker:
        address = broker.bootstrap_servers

        def compare(kind: str, codec: peer.Codec) -> None:
            (encode, decode), topics = codec, []

            def write(send: Callable[[str], object]) -> Result:
                topics.append(topic := session.create_name("fixture"))
                broker.create_topic(topic, peer.PARTITIONS)
                broker.register_schema(f"{topic}-value", session.schema, schema_type)
                return time_call(send, topic)

            def read(receive: Callable[[str], list[object]]) -> Result:
                topics.append(topic := topics.pop(0))  # so that each written topic is counted
                return time_call(lambda: check_count(len(receive(topic)), count))

            ours = partial(write, lambda topic: getattr(broker, f"produce_{kind}")(topic, *values))
            theirs = partial(write, lambda topic: peer.send(address, topic, map(encode, values)))
            session.compare(f"fixture produce_{kind}", ours, "script", theirs)
            theirs = partial(read, lambda topic: list(map(decode, peer.receive(address, topic, count))))
            session.compare(f"fixture read_{kind}", partial(read, getattr(broker, f"read_{kind}")), "script", theirs)

        schema_id = broker.register_schema("orders-value", session.schema, schema_type)
        compare("json", (lambda value: json.dumps(value).encode(), json.loads))
        compare("values", peer.load_codec(schema_type, schema_id, session.directory))


PARTS = {"console-search": search, "console-pages": load_pages, "registry": call_registry, "fixtures": use_fixtures}
