"""Decoded records, the produce form and the schema pages, with the built-in registry and an external one."""

from __future__ import annotations

import html
import json
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from io import BytesIO
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote, urlencode
from urllib.request import Request, urlopen
from uuid import UUID

import fastavro
import pytest
from playwright.sync_api import Browser, Page, expect

from odradek.broker.client.record_json import record_from_json
from odradek.broker.security.acl import TOPIC_READ, TOPIC_WRITE
from odradek.broker.web.console.formatting import NO_VALUE
from tests.integration.console.deployments import USER, Deployment, secure
from tests.integration.console.dom_queries import OVERFLOWING
from tests.integration.console.test_browser import PHONE, check_text_contrast_in_light_and_dark_mode
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.http_client import decode_page
from tests.support.clients.raw_client import eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.services import java

MARKUP = "</code><script>document.title='hacked'</script>"
CUSTOMER = {"type": "record", "name": "Customer", "fields": [{"name": "name", "type": "string"}]}
REFERENCE = {"name": "Customer", "subject": "shared.Customer", "version": 1}
ODD_SUBJECT = f"{MARKUP}?&#" + "é" * 200


def order_schema(customer: object = "Customer", id_type: str = "long") -> dict[str, Any]:
    fields = [{"name": "id", "type": id_type}, {"name": "customer", "type": customer}]
    return {"type": "record", "name": "Order", "fields": fields}


def order(number: int) -> dict[str, Any]:
    return {"id": number, "customer": {"name": {7: 'Zoë "Z"', 8: MARKUP}.get(number, "Ann")}}


def serialize(schema_id: int, schema: Any, value: object) -> bytes:
    payload = BytesIO()
    fastavro.schemaless_writer(payload, schema, value)
    return schema_id.to_bytes(5) + payload.getvalue()


class Site(Deployment):
    """A broker whose registry has the schemas in `ids`. Alice may read the topics that start with "orders"."""

    registry_url: str
    ids: dict[str, int]

    def send(self, url: str, body: bytes | None = None, user: str = "admin", **headers: str) -> bytes:
        with urlopen(Request(url, body, self.login_headers(user) | headers), timeout=60) as response:
            return bytes(response.read())

    def register(self, subject: str, schema: object, **members: object) -> int:
        body = json.dumps({"schema": schema if isinstance(schema, str) else json.dumps(schema), **members}).encode()
        url = f"{self.registry_url}/subjects/{quote(subject, safe='')}/versions"
        self.ids[subject] = json.loads(self.send(url, body, **{"Content-Type": "application/json"}))["id"]
        return self.ids[subject]

    def get(self, path: str, user: str = "admin", **params: object) -> str:
        text = decode_page(self.send(f"{self.url}{path}?{urlencode(params)}", user=user))
        assert MARKUP not in text
        return html.unescape(text)

    def search(self, topic: str, user: str = USER, **params: str) -> Any:
        page = {"is_complete": False, "next_url": "?" + urlencode({"start": "oldest", **params})}
        while not page["is_complete"]:
            url = f"{self.url}/topics/{topic}/records{page['next_url']}"
            page = json.loads(self.send(url, user=user, Accept="application/json"))
        return page

    def produce(self, topic: str, **fields: str) -> None:
        body = urlencode({"key_format": "schema", "value_format": "schema", **fields}).encode()
        self.send(f"{self.url}/topics/{topic}/produce", body, Origin=self.url)

    def submit_schema(self, subject: str, user: str = "admin", origin: str = "", **fields: str) -> str:
        body = urlencode({"subject": subject, "type": "AVRO", "schema": '"int"', **fields}).encode()
        return self.send(f"{self.url}/new-schema", body, user, Origin=origin or self.url).decode()

    def add_records(self) -> None:
        values = [serialize(self.ids["orders-value"], order_schema(CUSTOMER), order(n)) for n in range(60)]
        keys = [serialize(self.ids["orders-key"], "string", f"order-{n}") for n in range(60)]
        mixed = [
            Record(values[1], (1_700_000_000_000).to_bytes(8)),
            Record(values[1][:-1]),
            Record(b"\0\0\0\x03\xe7unknown"),
            Record(self.ids["private-value"].to_bytes(5) + b"\0"),
            Record(b'{"schema":{"type":"struct"},"payload":{"id":1}}', b'{"schema":null,"payload":"k"}'),
        ]
        with self.connect() as client:
            for topic, records in (("orders", list(map(Record, values, keys))), ("orders.mixed", mixed)):
                client.create_topic(topic)
                client.append(topic, batches.build(records, codec=batches.LZ4))
        self.allow("orders", TOPIC_READ)


@pytest.fixture(scope="module")
def built_in(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    if is_reference_run():
        pytest.skip("Apache Kafka has no console")
    with closing(BrokerProcess(tmp_path_factory.mktemp("built-in"))) as broker:
        registry_url = broker.enable_schema_registry()
        secure(broker)
        broker.start()
        site = Site([broker], is_secured=True)
        site.registry_url, site.ids = registry_url, {}
        site.register("shared.Customer", CUSTOMER)
        site.register("orders-key", '"string"')
        for id_type in ("int", "long"):
            site.register("orders-value", order_schema(id_type=id_type), references=[REFERENCE])
        site.register("private-value", {"type": "enum", "name": "Level", "symbols": ["CLASSIFIED"]})
        site.register(ODD_SUBJECT, CUSTOMER | {"doc": MARKUP})
        site.add_records()
        yield site
    assert not broker.logged_errors()


@pytest.fixture(scope="module")
def external(built_in: Site, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    properties = {"odradek.schema.registry.url": built_in.registry_url.replace("//", "//admin:secret@")}
    with closing(BrokerProcess(tmp_path_factory.mktemp("external"), properties)) as broker:
        secure(broker)
        broker.start()
        site = Site([broker], is_secured=True)
        site.registry_url, site.ids = built_in.registry_url, built_in.ids
        site.add_records()
        yield site
    assert not broker.logged_errors()


@pytest.fixture(params=["built_in", "external"])
def site(request: pytest.FixtureRequest) -> Site:
    return request.getfixturevalue(request.param)


def test_records_are_decoded_and_searched(site: Site) -> None:
    rows = site.search("orders")["rows"]
    assert [json.loads(row["value"]["text"]) for row in rows] == [order(n) for n in range(50)]
    for params, offsets in (
        ({"key": "order-5"}, [5]),
        ({"key": rows[5]["key"]["text"]}, [5]),
        ({"text": '"id":57'}, [57]),
        ({"field": 'customer.name=Zoë "Z"'}, [7]),
        ({"field": "id>57"}, [58, 59]),
        ({"field": "id=5", "key": "order-6"}, []),
    ):
        page = site.search("orders", **params)
        assert ([row["offset"] for row in page["rows"]], page["unsearched_reason"]) == (offsets, ""), params
    assert MARKUP in site.get("/topics/orders/record", partition=0, offset=8)


@pytest.mark.jvm
def test_records_from_the_java_serializer(built_in: Site, browser: Browser, tmp_path: Path) -> None:
    topic, classpath_file = "orders.java", tmp_path / "classpath"
    files = (java.FLINK_CLASSPATH_FILE, java.REGISTRY_CLASSPATH_FILE)
    classpath_file.write_text(":".join(file.read_text().strip() for file in files))
    source = Path(__file__).parents[2] / "support/jvm/registry/AvroRecords.java"
    arguments = built_in.bootstrap, built_in.registry_url, "admin:secret", topic
    with built_in.connect() as client:
        client.create_topic(topic)
    with browser.new_context(base_url=built_in.url, extra_http_headers=built_in.login_headers()) as context:
        page = context.new_page()
        page.goto(f"/topics/{topic}/records?start=live&field=total>10&columns=id,note,total")
        command = java.program_command(source, *arguments, classpath_file=classpath_file)
        subprocess.run(command, check=True, timeout=java.TIMEOUT_S)
        expect(page.locator(".record-cell")).to_have_text(["2", NO_VALUE, "29.95", "1", "Zoë", "19.95"])
        page.get_by_role("link", name="1", exact=True).click()
        value = json.loads(page.locator("#value pre").inner_text())
    assert float(value.pop("total")) == 19.95
    assert value == {"id": 1, "note": "Zoë", "status": "PAID", "tags": ["a", "b"], "counts": {"items": 2}}


def test_schema_in_a_header_is_used_like_a_prefix(site: Site) -> None:
    urls = (f"{site.registry_url}/schemas/ids/{site.ids[name]}" for name in ("orders-value", "private-value"))
    guids = [json.loads(site.send(url))["guid"] for url in urls]
    value = serialize(0, order_schema(CUSTOMER), order(0))[5:]
    key_header = (b"__key_schema_id", site.ids["orders-key"].to_bytes(5))
    records = [
        Record(value, b"\2k", headers=(key_header, (b"__value_schema_id", b"\1" + UUID(g).bytes))) for g in guids
    ]
    with site.connect() as client:
        client.create_topic("orders.headers")
        client.append("orders.headers", batches.build(records))
    readable, private = (row["value"] for row in site.search("orders.headers", key="k")["rows"])
    assert json.loads(readable["text"]) == order(0) and "not found" in private["error"]
    assert [readable["schema_id"], private["schema_id"]] == guids
    assert f"id={guids[0]}" in site.get("/topics/orders.headers/records", USER)
    assert '"customer"' in site.get("/topics/orders.headers/record", USER, partition=0, offset=0)
    assert REFERENCE["subject"] in site.get("/schema", USER, id=guids[0])
    assert "deleted" not in site.get("/schema", USER, subject=REFERENCE["subject"], version=1)


def test_edited_record_keeps_its_schema_message_type_and_framing(built_in: Site) -> None:
    site, topic = built_in, "edited"
    schema = 'syntax = "proto3"; message A { string a = 1; } message B { int32 n = 1; }'
    prefix = site.register("edited-types", schema, schemaType="PROTOBUF").to_bytes(5) + b"\2\2"
    stored = b"\x08\1\x10\7"  # with an unknown field
    with site.connect() as client:
        client.create_topic(topic)
        client.append(
            topic, batches.build([Record(prefix + stored), Record(stored, headers=[(b"__value_schema_id", prefix)])])
        )
    for offset in "01":
        source = {"source_partition": "0", "source_offset": offset}
        text = re.findall(r"<textarea[^>]*>\n(.*?)</textarea>", site.get(f"/topics/{topic}/produce", **source), re.S)[0]
        for value in (text, text.replace('"n": 1', '"n": 2')):
            site.produce(topic, value=value, value_format="original", **source)
        with pytest.raises(HTTPError, match="422"):
            site.produce(topic, value='{"n": 2}', value_format="original", **source)
    lines = list(map(json.loads, site.send(f"{site.url}/topics/{topic}/records?download=1").splitlines()))
    assert lines[3]["value"] == {"n": 2, "@unknown": "EAc="}
    assert [record_from_json(line).value for line in lines[2:]] == [
        prefix + stored,
        prefix + b"\x08\2\x10\7",
        stored,
        b"\x08\2\x10\7",
    ]
    assert site.search(topic, "admin", columns="n")["rows"][3]["cells"] == ["2"]


@pytest.mark.parametrize("schema_type", ["AVRO", "JSON"])
def test_editing_one_field_keeps_the_others(built_in: Site, schema_type: str) -> None:
    site, topic = built_in, f"edited-{schema_type}"
    fields = {
        "name": ("string", "Ann"),
        "id": ("long", 2**63 - 1),
        "union": (["null", "int", "long"], ("long", 1)),
        "ratio": ("float", 0.1),
        "data": ("bytes", bytes(range(256))),
        "at": ({"type": "long", "logicalType": "timestamp-micros"}, 1_700_000_000_000_001),
        "price": ({"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 18}, b"\x7f" * 10),
    }
    if schema_type == "AVRO":
        schema = CUSTOMER | {"fields": [{"name": name, "type": kind} for name, (kind, _) in fields.items()]}
        stored = serialize(site.register(topic, schema), schema, {name: data for name, (_, data) in fields.items()})
    else:
        prefix = site.register(topic, {"properties": {"name": {"type": "string"}}}, schemaType="JSON").to_bytes(5)
        stored = prefix + b'{"name": "Ann", "price": 10.50, "rate": 1.000000000000000001}'
    with site.connect() as client:
        client.create_topic(topic)
        client.append(topic, batches.build([Record(stored)]))
    source = {"source_partition": "0", "source_offset": "0", "value_format": "original"}
    text = re.findall(r"<textarea[^>]*>\n(.*?)</textarea>", site.get(f"/topics/{topic}/produce", **source), re.S)[0]
    with pytest.raises(HTTPError, match="422"):
        site.produce(topic, value=text.replace('"Ann"', "1"), **source)
    site.produce(topic, value=text.replace("Ann", "Bob"), **source)
    copy = site.send(f"{site.url}/topics/{topic}/record?partition=0&offset=1&download=value")
    assert copy == stored.replace(b"Ann", b"Bob")


@pytest.mark.parametrize("schema_type", ["AVRO", "JSON"])
def test_long_fraction_is_produced_shown_and_downloaded_exactly(built_in: Site, schema_type: str) -> None:
    site, topic, amount = built_in, f"amounts-{schema_type}", "1.123456789012345678"
    decimal = {"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 18}
    schema = CUSTOMER | {"fields": [{"name": "amount", "type": decimal}]} if schema_type == "AVRO" else {}
    site.register(f"{topic}-value", schema, schemaType=schema_type)
    with site.connect() as client:
        client.create_topic(topic)
    site.produce(topic, value=f'{{"amount": {amount}}}', value_format="schema", headers=f'["rate", {amount}]')
    (row,) = site.search(topic, "admin", columns="amount")["rows"]
    assert row["cells"] == [amount] and amount in row["value"]["text"]
    assert site.get(f"/topics/{topic}/record", partition=0, offset=0).count(amount) >= 2
    line = json.loads(site.send(f"{site.url}/topics/{topic}/records?download=1"), parse_float=str)
    assert (line["value"], line["headers"]) == ({"amount": amount}, [["rate", amount]])


def test_download_reports_its_limits(built_in: Site) -> None:
    def download(topic: str, **params: str) -> tuple[str, list[int]]:
        url = f"{built_in.url}/topics/{topic}/records?{urlencode(dict(params, download='1'))}"
        with urlopen(Request(url, headers=built_in.login_headers("admin")), timeout=60) as response:
            return response.headers.get_filename(), [json.loads(line)["offset"] for line in response]

    with built_in.connect() as client:
        client.create_topic("many")
        client.append("many", batches.build([Record(b"v")] * 1001))
        assert download("many") == ("many-partial.jsonl", list(range(1, 1001)))
        assert download("many", offset="1") == ("many.jsonl", list(range(1, 1001)))
        assert download("orders.mixed", field="id=1") == ("orders.mixed-partial.jsonl", [0, 4])
        for _ in range(16):
            client.append("many", batches.build([Record(b"v" * (1 << 20))], codec=batches.LZ4))
    with pytest.raises(HTTPError, match="422"):
        download("many")


def test_long_key_that_begins_like_a_schema_id_is_a_number(built_in: Site) -> None:
    number = built_in.ids["orders-value"] << 24
    with built_in.connect() as client:
        client.create_topic("longs")
        client.append("longs", batches.build([Record(b"v", (number + n).to_bytes(8)) for n in range(2)]))
    page = built_in.search("longs", "admin", key=str(number))
    assert ([row["key"]["text"] for row in page["rows"]], page["unsearched_reason"]) == ([str(number)], "")


def test_undecodable_records_are_bytes_with_a_reason(site: Site) -> None:
    rows = site.search("orders.mixed", "admin")["rows"]
    assert [row["offset"] for row in rows if row["value"]["error"]] == [1, 2]
    assert rows[2]["value"]["text"] == r"\x00\x00\x00\x03\xe7unknown" and not rows[0]["key"]["error"]
    assert rows[1]["value"]["error"] in site.get("/topics/orders.mixed/record", partition=0, offset=1)
    page = site.search("orders.mixed", field="id=1")
    assert [row["offset"] for row in page["rows"]] == [0, 4] and page["unsearched_reason"]
    assert page["rows"][1]["value"]["text"] == '{"id":1}'


def test_schema_stays_private_after_another_user_has_used_it(site: Site) -> None:
    for user, is_visible in (("admin", True), (USER, False)):
        assert bool(site.search("orders.mixed", user, text="CLASSIFIED")["rows"]) == is_visible
        assert ("CLASSIFIED" in site.get("/topics/orders.mixed/record", user, partition=0, offset=3)) == is_visible
        assert ("private-value" in site.get("/schemas", user)) == is_visible
    for params, status in (({"id": site.ids["private-value"]}, "404"), ({"subject": "private-value"}, "403")):
        assert "CLASSIFIED" in site.get("/schema", **params)
        with pytest.raises(HTTPError, match=status):
            site.get("/schema", USER, **params)


def test_version_page(site: Site) -> None:
    page = site.get("/schema", USER, id=site.ids["orders-value"])
    assert "BACKWARD" in page and "/schema?subject=shared.Customer&version=1" in page
    assert re.findall(r'diff-(added|removed)">. *(.*)', page) == [
        ("removed", '"type": "int"'),
        ("added", '"type": "long"'),
    ]
    assert ODD_SUBJECT in site.get("/schemas", q="script") and ODD_SUBJECT in site.get("/schema", subject=ODD_SUBJECT)


def test_record_links_to_a_deleted_schema(built_in: Site) -> None:
    schema_id = built_in.register("retired", {"type": "fixed", "name": "Retired", "size": 1})
    url = f"{built_in.registry_url}/subjects/retired"
    urlopen(Request(url, headers=built_in.login_headers("admin"), method="DELETE"), timeout=60).close()
    assert re.search("deleted.*Retired", built_in.get("/schema", id=schema_id), re.DOTALL)


def test_schemas_need_data_access(broker: BrokerProcess) -> None:
    broker.properties |= {"odradek.schema.registry.listener": "127.0.0.1:0", "odradek.http.data.access": "disabled"}
    broker.start()
    for path in ("/schemas", "/schema", "/new-schema"):
        with pytest.raises(HTTPError, match="403"):
            Site([broker], is_secured=False).get(path, id=1)
    with pytest.raises(HTTPError, match="403"):
        Site([broker], is_secured=False).submit_schema("denied")


@pytest.mark.parametrize(
    ("schema_type", "schema", "payload"),
    [
        ("AVRO", CUSTOMER, b"\x06Ann"),
        ("PROTOBUF", 'syntax = "proto3"; message Customer { string name = 1; }', b"\0\x0a\x03Ann"),
        ("JSON", {"properties": {"name": {"type": "string"}}}, b'{"name":"Ann"}'),
    ],
    ids=["avro", "protobuf", "json"],
)
def test_produce_form_encodes_json(built_in: Site, schema_type: str, schema: object, payload: bytes) -> None:
    site, topic = built_in, schema_type.lower()
    schema_id = site.register(f"{topic}-value", schema, schemaType=schema_type)
    with site.connect() as client:
        client.create_topic(topic)
    unencoded = [{"value": '{"name": "Ann"}', "value_format": name} for name in ("text", "json", "")]
    for fields in ({"value": '{"name": 1}'}, {"value": "{"}, {"key": '"no subject"', "tombstone": "on"}, *unencoded):
        with pytest.raises(HTTPError, match="422"):
            site.produce(topic, **fields)
    site.produce(topic, value='{"name": "Ann"}')
    site.produce(topic, tombstone="on")
    stored = site.send(f"{site.url}/topics/{topic}/record?partition=0&offset=0&download=value")
    assert stored == schema_id.to_bytes(5) + payload
    first, second = site.search(topic, "admin")["rows"]
    assert (first["value"]["text"], second["value"]) == ('{"name":"Ann"}', None)
    copy = site.get(f"/topics/{topic}/produce", source_partition=0, source_offset=1)
    assert re.findall(r'<option value="(\w+)" selected', copy) == ["schema"]
    site.produce(topic, key="no subject", key_format="text", value='{"name": "Ann"}')
    site.produce(topic, value="on purpose", value_format="text", without_schema="on")
    assert site.search(topic, "admin")["rows"][3]["value"]["text"] == "on purpose"


def test_unencoded_record_needs_a_confirmation_while_the_registry_fails(broker: BrokerProcess, page: Page) -> None:
    with socket.socket() as registry:  # bound but not listening, so it refuses connections
        registry.bind(("127.0.0.1", 0))
        broker.properties["odradek.schema.registry.url"] = f"http://127.0.0.1:{registry.getsockname()[1]}"
        broker.start()
        site, header = Site([broker], is_secured=False), (b"__value_schema_id", (1).to_bytes(5))
        with site.connect() as client:
            client.create_topic("orders")
            client.append("orders", batches.build([Record(b"{}", headers=[header])]))
        page.goto(f"{site.url}/topics/orders/produce?source_partition=0&source_offset=0")
        expect(page.locator("#value_format")).to_have_value("hex")
        page.goto(f"{site.url}/topics/orders/produce")
        page.fill("#value", json.dumps(order(1)))
        for value_format, reason in (("schema", "cannot be encoded"), ("text", "lookup")):
            page.select_option("#value_format", value_format)
            page.get_by_role("button", name="Produce record").click()
            expect(page.get_by_role("alert")).to_contain_text(reason)
        page.get_by_role("checkbox", name="Send without a schema").check()
        page.get_by_role("button", name="Produce record").click()
        expect(page.get_by_role("status").filter(has_text="Produced")).to_contain_text("offset 1")


def test_search_finds_text_that_looks_like_syntax(built_in: Site) -> None:
    path = rb"C:\x64"
    with built_in.connect() as client:
        client.create_topic("paths")
        client.append("paths", batches.build([Record(b'{"name": "Tom"}', b"other")]))
        client.append("paths", batches.build([Record(b'{"name": "Tom and Jerry"}', path, headers=[(b"h", path)])]))
    text = path.decode()
    for params in (
        {"key": text},
        {"key": text, "key_match": "contains"},
        {"text": text},
        {"header": f"h={text}"},
        {"field": "name=Tom and Jerry"},
    ):
        assert [row["offset"] for row in built_in.search("paths", "admin", **params)["rows"]] == [1], params


def test_generated_protobuf_names_work_in_a_topic_with_validation(built_in: Site) -> None:
    site, value = built_in, '{"line1":"a","line_1":"b"}'
    schema = 'syntax = "proto3"; package pg-main.public; message Value { string line1 = 1; string line_1 = 2; }'
    schema_id = site.register("generated-value", schema, schemaType="PROTOBUF")
    with site.connect() as client:
        client.create_topic("generated", confluent_value_schema_validation="true")
    site.produce("generated", value=value)
    assert [row["value"]["text"] for row in site.search("generated", "admin")["rows"]] == [value]
    assert "package pg-main.public;" in site.get("/schema", id=schema_id)


def test_produce_search_and_follow_the_schema(built_in: Site, browser: Browser) -> None:
    with browser.new_context(base_url=built_in.url, extra_http_headers=built_in.login_headers("admin")) as context:
        page = context.new_page()
        page.goto("/topics/orders/produce")
        page.fill("#key", '"new"')
        page.fill("#value", json.dumps(order(900)))
        page.get_by_role("button", name="Produce record").click()
        page.get_by_role("link", name="View the record").click()
        expect(page.locator("#value pre")).to_contain_text('"id": 900')
        page.get_by_role("link", name="Records with this key").click()
        expect(page.locator(".record-offset")).to_have_text(["60"])
        page.fill("#key", "")
        page.get_by_label("Field of the value").fill("id=8")
        page.get_by_role("button", name="Search").click()
        expect(page.locator(".record-value")).to_contain_text(MARKUP)
        page.locator(".record-value").get_by_role("link", name="schema").click()
        expect(page.locator(".diff-added")).to_contain_text("long")
        page.locator("#references").get_by_role("link").click()
        expect(page.locator("h1")).to_have_text("shared.Customer")

        page.set_viewport_size(PHONE)
        for path in ("/topics", "/schemas", "/schema?subject=orders-value", "/topics/orders.mixed/records"):
            page.goto(path)
            assert page.evaluate(OVERFLOWING) == [], path
            check_text_contrast_in_light_and_dark_mode(page)


def test_schema_is_checked_and_registered(built_in: Site, browser: Browser) -> None:
    with browser.new_context(base_url=built_in.url, extra_http_headers=built_in.login_headers("admin")) as context:
        page = context.new_page()
        check, register = (page.get_by_role("button", name=name) for name in ("Check compatibility", "Register schema"))
        page.goto("/schemas")
        page.get_by_role("link", name="New schema").click()
        page.fill("#subject", "invoices-value")
        page.fill("#schema", json.dumps(first := order_schema(id_type="int") | {"doc": f"</textarea>{MARKUP}"}))
        page.fill("#references", "Customer=shared.Customer:1")
        check.click()
        expect(page.locator("#check.ok")).to_contain_text("subject is new")
        assert "invoices-value" not in built_in.get("/schemas")
        register.click()

        page.get_by_role("link", name="New version").click()
        expect(page.locator("textarea#references")).to_have_value("Customer=shared.Customer:1")
        assert json.loads(page.input_value("#schema")) == first
        page.fill("#schema", json.dumps(order_schema(id_type="boolean")))
        check.click()
        expect(page.locator("#check.error li").first).to_contain_text("boolean", ignore_case=True)
        register.click()
        expect(page.get_by_role("alert")).to_contain_text("boolean", ignore_case=True)
        page.fill("#schema", json.dumps(first | order_schema(id_type="long")))
        check.click()
        expect(page.locator("#check.ok")).to_contain_text("BACKWARD")
        register.click()
        expect(page.locator("#changes-title")).to_have_text("Changes from version 1 to 2")


def test_registration_is_authorized_and_audited(built_in: Site) -> None:
    site, subject = built_in, "orders.audited-value"
    assert "CLASSIFIED" not in site.get("/new-schema", USER, subject="private-value")
    assert 'id="check"' in site.submit_schema(subject, USER, check="yes")
    with pytest.raises(HTTPError, match="403"):
        site.submit_schema(subject, origin="https://evil.example")
    for name, user, fields in (
        (subject, USER, {}),
        ("private-value", USER, {"check": "yes"}),
        (subject, "admin", {"schema": "{"}),
        (subject, "admin", {"type": "XML"}),
        (subject, "admin", {"references": "Customer"}),
        ("..", "admin", {}),
    ):
        with pytest.raises(HTTPError, match="422"):
            site.submit_schema(name, user, **fields)
    assert subject not in site.get("/schemas")
    site.allow("orders.audited", TOPIC_WRITE)
    site.submit_schema(subject, USER)
    assert subject in site.get("/schemas")
    eventually(lambda: re.search(f"action succeeded.*register_schema.*{USER}.*{subject}", site.nodes[0].log_text()))


def test_external_registry_is_read_only(external: Site) -> None:
    assert "/new-schema" not in external.get("/schemas") + external.get("/schema", subject="orders-key")
    assert "<form" not in external.get("/new-schema")
    with pytest.raises(HTTPError, match="422"):
        external.submit_schema("external-value")
