"""The schema registry's REST API, storage format and ACLs on one node."""

from __future__ import annotations

import http.client
import json
import ssl
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from hashlib import md5
from pathlib import Path
from typing import Any
from unittest.mock import ANY
from urllib.parse import quote, urlsplit
from uuid import UUID

import pytest

from odradek.broker.web.registry.api import ROUTES
from odradek.testing import ClientSettings, EmbeddedBroker, Record, Topic
from tests.support.clients import cli
from tests.support.clients.http_client import basic
from tests.support.clients.raw_client import RawClient
from tests.support.formats import batches

SCHEMAS = Topic("_schemas", 1, config={"cleanup.policy": "compact"})
ANY_GUID = {"guid": ANY}


class Client:
    """Returns the JSON body of a success, or the string "error N"."""

    def __init__(self, broker: EmbeddedBroker, user: ClientSettings | None = None) -> None:
        self.url = urlsplit(broker.schema_registry_url)
        self.headers = {} if user is None else {"Authorization": basic(user.username, user.password)}
        self.tls = ssl.create_default_context(cafile=broker.admin.ca_file) if self.url.scheme == "https" else None
        self.message = ""

    def __call__(self, request: str, body: object = None, **headers: str) -> Any:
        connection = (
            http.client.HTTPSConnection(self.url.netloc, timeout=60, context=self.tls)
            if self.tls
            else http.client.HTTPConnection(self.url.netloc, timeout=60)
        )
        with closing(connection):
            data = body if body is None or isinstance(body, bytes) else json.dumps(body)
            connection.request(*request.split(), data, self.headers | headers)
            response = connection.getresponse()
            result = json.loads(response.read())
        if response.status == 200:
            return result
        assert str(result["error_code"]).startswith(str(response.status))
        self.message = result["message"]
        return f"error {result['error_code']}"

    def register(self, subject: str, body: dict[str, Any], **members: object) -> Any:
        result = self(f"POST /subjects/{quote(subject, safe='')}/versions", body | members)
        return result if isinstance(result, str) else result["id"]


def record(name: str, *fields: str, field_type: object = "int") -> dict[str, Any]:
    """Return a request body with an Avro record. A field whose name ends with "?" has a default."""
    declared = [{"name": f.rstrip("?"), "type": field_type} | ({"default": 0} if "?" in f else {}) for f in fields]
    return {"schema": json.dumps({"type": "record", "name": name, "fields": declared})}


def referrer(name: str, target: str, version: int = 1) -> dict[str, Any]:
    reference = {"name": target, "subject": target, "version": version}
    return record(name, "a", field_type=target) | {"references": [reference]}


def foreign(key: dict[str, Any], value: object) -> Record:
    encoded_key = json.dumps(key, separators=(",", ":"))
    return Record(None if value is None else json.dumps(value), key=encoded_key, timestamp_ms=1)


def foreign_schema(subject: str, version: int, schema_id: int, body: dict[str, Any]) -> Record:
    name = {"subject": subject, "version": version}
    return foreign(name | {"magic": 0, "keytype": "SCHEMA"}, name | {"id": schema_id, "deleted": False} | body)


def compact(broker: EmbeddedBroker) -> list[Record]:
    """Return the records that remain once compaction has also removed the tombstones."""
    latest = sorted({each.key: each for each in broker.read("_schemas")}.values(), key=lambda each: each.offset)
    return [Record(each.value, key=each.key, timestamp_ms=1) for each in latest if each.value is not None]


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    with EmbeddedBroker(schema_registry=True) as broker:
        yield Client(broker)


def test_equal_schemas_share_an_id_and_a_version(client: Client) -> None:
    body, subject = record("Equal", "a"), "dir/\xe9 + %2F"
    schema_id = client.register(subject, body)
    spaced = {"schema": json.dumps(json.loads(body["schema"]), indent=4)}
    assert client.register(subject, spaced) == client.register("equal", spaced) == schema_id
    uses = client(f"GET /schemas/ids/{schema_id}/versions")
    assert uses == [{"subject": subject, "version": 1}, {"subject": "equal", "version": 1}]
    assert client("POST /subjects/equal", body) == client("GET /subjects/equal/versions/latest")
    assert client(f"GET /schemas/ids/{schema_id}/schema") == json.loads(body["schema"])
    assert client("POST /subjects/equal", record("Equal", "b")) == "error 40403"


def test_avro_schema_is_found_with_its_references_inlined(client: Client) -> None:
    def inlined(field: str) -> dict[str, Any]:
        return record("Whole", "a", field_type=json.loads(record("Part", field)["schema"]))

    client.register("Part", record("Part", "a"))
    schema_id = client.register("whole", referrer("Whole", "Part"))
    assert client("POST /subjects/whole", inlined("a"))["id"] == client.register("whole", inlined("a")) == schema_id
    assert client("POST /subjects/whole", inlined("a?")) == "error 40403"


def test_protobuf_schema_is_found_although_another_registry_has_moved_its_oneof(client: Client) -> None:
    def message(*fields: str) -> dict[str, str]:
        return {"schemaType": "PROTOBUF", "schema": f'syntax = "proto3"; message M {{ {" ".join(fields)} }}'}

    oneof, first, second = "oneof o { bool a = 1; }", "bool b = 2;", "bool c = 3;"
    schema_id = client.register("moved", message(first, second, oneof))
    assert client("POST /subjects/moved", message(oneof, first, second))["id"] == schema_id
    assert client("POST /subjects/moved", message(second, first, oneof)) == "error 40403"


def test_compatibility_check_reports_a_missing_version_or_an_invalid_schema(client: Client) -> None:
    request, invalid = "POST /compatibility/subjects/absent/versions", {"schema": "{"}
    assert client(f"{request}/1", record("Absent")) == "error 40402"
    assert client(f"{request}/latest", invalid) == "error 42201"
    assert client(f"{request}/latest?verbose=true", invalid)["is_compatible"] is False


def test_normalization_ignores_the_order_of_members(client: Client) -> None:
    first = {"schemaType": "JSON", "schema": '{"type":"string","title":"t"}'}
    second = first | {"schema": '{"title":"t","type":"string"}'}
    schema_id = client.register("normal", first)
    assert client("POST /subjects/normal", second) == "error 40403"
    assert client("POST /subjects/normal?normalize=true", second)["id"] == schema_id
    client("PUT /config/normal", {"normalize": True})
    assert client.register("normal", second) == schema_id


@pytest.mark.parametrize(
    ("level", "accepted"),
    [
        ("NONE", "ABCDE"),
        ("BACKWARD", "ABCE"),
        ("BACKWARD_TRANSITIVE", "ACE"),
        ("FORWARD", "ABCD"),
        ("FORWARD_TRANSITIVE", "ABD"),
        ("FULL", "ABC"),
        ("FULL_TRANSITIVE", "A"),
    ],
)
def test_compatibility_levels(client: Client, level: str, accepted: str) -> None:
    candidates = {"A": "k a? c?", "B": "k a? b", "C": "k b?", "D": "k a? new", "E": "a?"}
    for name, fields in candidates.items():
        subject, body = level + name, record("R", *fields.split())
        client(f"PUT /config/{subject}", {"compatibility": level})
        client.register(subject, record("R", "k", "a"))
        client.register(subject, record("R", "k", "a?", "b?"))
        verdict = client(f"POST /compatibility/subjects/{subject}/versions?verbose=true", body)
        assert verdict["is_compatible"] == (name in accepted) == (not verdict["messages"])
        client.register(subject, body)
        assert len(client(f"GET /subjects/{subject}/versions")) == 2 + (name in accepted)
        assert all(reason in client.message for reason in verdict["messages"])


def test_only_one_of_concurrent_incompatible_schemas_is_accepted(client: Client) -> None:
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(lambda index: client.register("race", record("Race", f"f{index}")), range(8)))
    assert results.count("error 409") == 7
    assert client("GET /subjects/race/versions") == [1]


def test_soft_deletion_precedes_permanent_deletion(client: Client) -> None:
    first, second = client.register("gone", record("Gone")), client.register("gone", record("Gone", "a?"))
    client("PUT /config/gone", {"compatibility": "FULL"})
    for request, expected in (
        ("DELETE /subjects/gone/versions/2?permanent=true", "error 40407"),
        ("DELETE /subjects/gone/versions/latest", 2),
        ("DELETE /subjects/gone/versions/2", "error 40406"),
        ("GET /subjects/gone/versions/2", "error 40402"),
        ("GET /subjects/gone/versions?deleted=true", [1, 2]),
        ("GET /subjects/gone/versions?deleted=true&offset=1&limit=1", [2]),
        ("DELETE /subjects/gone?permanent=true", "error 40405"),
        ("DELETE /subjects/gone", [1]),
        ("DELETE /subjects/gone", "error 40404"),
        ("GET /config/gone", "error 40408"),
        ("GET /subjects?subjectPrefix=gone", []),
        ("GET /subjects?subjectPrefix=gone&deleted=true", ["gone"]),
        (f"GET /schemas/ids/{second}/subjects", []),
    ):
        assert client(request) == expected, request
    assert client.register("gone", record("Gone")) == first
    assert client("DELETE /subjects/gone") == [3]
    assert client("DELETE /subjects/gone?permanent=true") == [2, 3]
    assert client(f"GET /schemas/ids/{first}") == "error 40403"


def test_referenced_version_outlives_its_referrers(client: Client) -> None:
    assert client.register("Outer", referrer("Outer", "Inner")) == "error 42201"
    client.register("Inner", record("Inner"))
    outer = client.register("Outer", referrer("Outer", "Inner", -1))
    assert client(f"GET /schemas/ids/{outer}")["references"][0]["version"] == 1
    assert client("GET /subjects/Inner/versions/1/referencedby") == [outer]
    for suffix in ("", "?permanent=true"):
        assert client(f"DELETE /subjects/Inner{suffix}") == "error 42206"
        assert client(f"DELETE /subjects/Outer{suffix}") == client(f"DELETE /subjects/Inner{suffix}") == [1]


def to_guid(hashed: str) -> str:
    return str(UUID(bytes=md5(hashed.encode()).digest()))


def test_guid_is_the_digest_that_confluent_computes(client: Client) -> None:
    client.register("Part", record("Part"))
    metadata = {"sensitive": ["b"], "properties": {"b": "é", "a": 1}, "tags": {"f": ["Y", "X", "Y"]}}
    added = client("POST /subjects/guid/versions", referrer("Whole", "Part") | {"metadata": metadata})
    assert added["guid"] == to_guid(added["schema"] + "PartPart\0\0\0\1" + "\1fXYa1béb")
    assert client(f"GET /schemas/guids/{added['guid']}") == client(f"GET /schemas/ids/{added['id']}")
    assert client(f"GET /schemas/guids/{added['guid']}/ids") == [{"context": ".", "id": added["id"]}]
    for query in ("", "?permanent=true"):
        client(f"DELETE /subjects/guid{query}")
    assert client(f"GET /schemas/guids/{added['guid']}") == "error 40403"


def test_descriptor_finds_its_source_and_the_text_that_confluent_stored() -> None:
    proto3, nested, field = 'syntax = "proto3";', "message N {}", "map<bool, bool> p = 1;"
    entry = "repeated PEntry p = 1; message PEntry { option map_entry = true; bool key = 1; bool value = 2; }"
    options = f"""{proto3} import "google/protobuf/descriptor.proto"; import "confluent/meta.proto";
        extend google.protobuf.FileOptions {{ bool custom = 5000; }} option (confluent.file_meta).doc = "kept";"""
    edition = 'edition = "2023"; message M { repeated int32 a = 1; E e = 2; } enum E { ZERO = 0; }'
    cases = [
        (f"{proto3} message M {{ {field} {nested} }}", f"{proto3} message M {{ {entry} {nested} }}", False),
        (f"{proto3} message M {{ {nested} {field} }}", f"{proto3} message M {{ {field} {nested} }}", True),
        (f"{options} option (custom) = true;", options, False),
        (edition, edition, False),
    ]
    with EmbeddedBroker(schema_registry=True) as broker:
        client = Client(broker)
        client.register("other", {"schemaType": "PROTOBUF", "schema": f"{proto3} message M {{}}"})
        for index, (source, stored, normalize) in enumerate(cases):
            source_id = client.register(f"source{index}", {"schemaType": "PROTOBUF", "schema": source})
            client.register(f"stored{index}", {"schemaType": "PROTOBUF", "schema": stored})
            descriptor = client(f"GET /schemas/ids/{source_id}?format=serialized")
            found = client(f"POST /subjects/stored{index}?normalize={normalize}", descriptor)
            assert found == client(f"GET /subjects/stored{index}/versions/1")
            assert client("POST /subjects/other", descriptor) == "error 40403"
            assert client(f"POST /compatibility/subjects/stored{index}/versions", descriptor)["is_compatible"]


def test_migrated_schemas_keep_their_guids() -> None:
    text = record("R")["schema"]  # not formatted as this registry would
    rule = {"type": "CEL", "name": "n", "kind": "CONDITION", "mode": "WRITE", "expr": "e", "disabled": True}
    copied = {
        to_guid(text + "\1"): {"metadata": {}},
        to_guid(text + "\1nCONDITIONWRITECELe\1"): {"ruleSet": {"domainRules": [rule]}},
        str(UUID(int=1)): {"md5": b64encode(UUID(int=1).bytes).decode()},
    }
    imported = {to_guid(text): {}, str(UUID(int=2)): {"guid": str(UUID(int=2))}}
    with EmbeddedBroker(schema_registry=True, topics=[SCHEMAS]) as broker:
        client = Client(broker)
        for number, members in enumerate(copied.values(), 1):
            broker.produce("_schemas", foreign_schema("s", number, number, record("R") | members))
        client("PUT /mode/s?force=true", {"mode": "IMPORT"})
        for number, members in enumerate(imported.values(), 4):
            assert client.register("s", record("R") | members, id=number) == number
        assert client("DELETE /subjects/s") == [1, 2, 3, 4, 5]  # rewrites each record
        assert [client(f"GET /schemas/guids/{guid}/ids")[0]["id"] for guid in copied | imported] == [1, 2, 3, 4, 5]


def with_properties(properties: dict[str, str]) -> dict[str, Any]:
    return {"metadata": {"properties": properties}}


def test_metadata_is_inherited_and_distinguishes_versions(client: Client) -> None:
    first, second, third = record("M"), record("M", "a?"), record("M", "b?")
    for body, version, properties in (
        (first, 1, None),
        (first | {"metadata": {"tags": {}}, "ruleSet": {"domainRules": []}}, 1, None),
        (first | with_properties({"team": "a"}), 2, {"team": "a"}),
        (first, 1, None),
        (first | with_properties({"confluent:version": "1"}), 1, None),
        (second, 3, {"team": "a"}),
        (with_properties({"team": "b"}), 4, {"team": "b"}),
        (first | {"version": -1}, 5, {"team": "b", "confluent:version": "5"}),
        (first | {"version": 6}, 6, {"team": "b", "confluent:version": "6"}),
        (third, 7, {"team": "b", "confluent:version": "7"}),
        (third | {"metadata": {}}, 8, None),
    ):
        for _ in range(2):
            added = client("POST /subjects/metadata/versions", body)
            assert (added["version"], added.get("metadata", {}).get("properties")) == (version, properties)
        if "schema" in body and "version" not in body:
            assert client("POST /subjects/metadata", body)["id"] == added["id"]
    assert client("GET /subjects/metadata/metadata?key=team&value=a")["version"] == 3
    assert client("GET /subjects/metadata/metadata?key=x&key=team&value=y&value=a") == "error 40403"


def test_configured_metadata_and_compatibility_groups(client: Client) -> None:
    config = {
        "compatibilityGroup": "major",
        "defaultMetadata": {"properties": {"major": "1"}},
        "overrideMetadata": {"properties": {"team": "a"}},
    }
    assert client("PUT /config/groups", config) == config
    client.register("groups", record("G", "a"))
    assert client.register("groups", record("G", "b")) == "error 409"
    added = client("POST /subjects/groups/versions", record("G", "b") | with_properties({"major": "2", "team": "b"}))
    assert added["metadata"] == {"properties": {"major": "2", "team": "a"}}
    assert client.register("groups", record("G", "b") | with_properties({"major": "1"})) == "error 409"
    client("PUT /config/groups", dict.fromkeys(config))
    assert client("GET /config/groups") == client("GET /config")


def test_resources_that_user_interfaces_probe(client: Client) -> None:
    assert len(client("GET /v1/metadata/id")["scope"]["clusters"]["kafka-cluster"]) == 22
    assert client("GET /v1/metadata/version")["version"]
    for name in ("config", "mode"):
        assert client(f"GET /{name}/:.:") == client(f"GET /contexts/:.:/{name}") == client(f"GET /{name}")


def test_modes(client: Client) -> None:
    known = client.register("modes", record("Modes"))
    assert client.register("modes", record("Imported"), id=9000) == "error 42205"
    assert client("PUT /mode/modes", {"mode": "IMPORT"}) == "error 42205"
    client("PUT /mode/modes?force=true", {"mode": "IMPORT"})
    for rejected in ({}, {"id": known}, {"id": 9000, "version": 1}, {"id": 2**31}):
        assert client.register("modes", record("Imported"), **rejected) == "error 42205"
    assert [client.register("modes", record("Imported"), id=9000, version=7) for _ in range(2)] == [9000, 9000]
    client("PUT /mode/modes", {"mode": "READONLY"})
    assert client.register("modes", record("Modes")) == known
    assert client.register("modes", record("Imported", "a?")) == client("DELETE /subjects/modes") == "error 42205"
    assert client("DELETE /mode/modes") == {"mode": "READONLY"}
    assert client.register("modes", record("Imported", "a?")) == 9001
    assert client("GET /subjects/modes/versions") == [1, 7, 8]


def test_invalid_requests_get_json_errors(client: Client) -> None:
    register = "POST /subjects/invalid/versions"
    for request, body, code in (
        (register, b"{", 400),
        (register, b"[" * 100_000, 400),
        (register, {"schema": 1}, 42201),
        (register, {"schema": "{"}, 42201),
        (register, {"schema": "\ud800"}, 42201),
        (register, record("R") | {"schemaType": "XML"}, 42201),
        (register, record("R") | {"references": [1]}, 42201),
        (register, record("R") | {"ruleSet": {"domainRules": [{}]}}, 42205),
        (register, record("R") | {"metadata": {"properties": {"a": []}}}, 42201),
        ("PUT /config/invalid", {"defaultMetadata": 1}, 422),
        ("GET /config/:.context:", None, 42205),
        (register, {"schema": "x" * 2**20}, 413),
        ("POST /subjects/:.context:s/versions", record("R"), 42205),
        ("POST /subjects/a%00/versions", record("R"), 42208),
        ("POST /subjects/../versions", record("R"), 42208),
        ("GET /subjects/%ff/versions", None, 400),
        ("GET /subjects/invalid/versions/0", None, 42202),
        ("GET /subjects/invalid/versions", None, 40401),
        ("PUT /config", {"compatibility": "SIDEWAYS"}, 42203),
        ("PUT /config/invalid", {"alias": "other"}, 42205),
        ("PUT /mode", {"mode": []}, 42204),
        ("GET /exporters", None, 42205),
        ("PUT /subjects", {}, 405),
        ("GET /metrics", None, 404),
    ):
        assert client(request, body) == f"error {code}", request


def test_web_pages_cannot_use_the_registry(client: Client) -> None:
    assert client("POST /subjects/csrf/versions", record("R"), Origin="https://example.org") == "error 403"
    assert client("GET /subjects", Host="rebound.example.org") == "error 403"


def test_topic_of_another_registry_keeps_its_ids_and_its_deletions_survive_compaction() -> None:
    rules = {"ruleSet": {"domainRules": [{"name": "encrypt"}]}}
    with EmbeddedBroker(schema_registry=True, topics=[SCHEMAS]) as broker:
        client = Client(broker)
        broker.produce(
            "_schemas",
            foreign({"keytype": "NOOP", "magic": 0}, None),
            foreign({"keytype": "CONFIG", "subject": None, "magic": 0}, {"compatibilityLevel": "FULL"}),
            foreign_schema(":.context:kept", 1, 5, record("InContext")),
            foreign_schema("kept", 3, 5, record("Kept") | rules),
            Record("not JSON", key="{", timestamp_ms=1),
            foreign_schema("old", 1, 41, record("Old")),
            foreign({"keytype": "DELETE_SUBJECT", "subject": "old", "magic": 0}, {"subject": "old", "version": 1}),
        )
        assert client("GET /subjects") == ["kept"]
        assert client("GET /config") == {"compatibilityLevel": "FULL"}
        assert client("GET /schemas/ids/5") == record("Kept") | rules | ANY_GUID
        assert client.register("kept", {"schema": record("Kept")["schema"] + "\n"}) == 5
        assert client("DELETE /subjects/old?permanent=true") == [1]
        remaining = compact(broker)
    with EmbeddedBroker(schema_registry=True, topics=[SCHEMAS]) as broker:
        client = Client(broker)
        broker.produce("_schemas", *remaining)
        assert client("GET /subjects?deleted=true") == ["kept"]
        assert client.register("new", {"schema": '"int"'}) == 42
        written = broker.read("_schemas")[-1]
        assert written.key == b'{"keytype":"SCHEMA","subject":"new","version":1,"magic":1}'
        assert written.json() == {"subject": "new", "version": 1, "id": 42, "schema": '"int"', "deleted": False}
        broker.kill()
        broker.start()
        assert client.register("newer", record("Newer")) == 43

        with ThreadPoolExecutor(8) as pool:
            for schema_id in range(44, 49):
                broker.produce("_schemas", foreign_schema("other", schema_id, schema_id, record("Other")))
                assert list(pool.map(client, [f"GET /schemas/ids/{schema_id}"] * 8)) == [record("Other") | ANY_GUID] * 8
        assert client.register("refused", record("Refused")) == "error 50001"
        assert client.register("other", record("Other")) == 48


@pytest.mark.parametrize("topic", [Topic("_schemas", 1), Topic("_schemas", 2, config=SCHEMAS.config)])
def test_unsafe_topic_is_not_written(topic: Topic, tmp_path: Path) -> None:
    EmbeddedBroker(data_dir=tmp_path, topics=[topic]).start().close()
    with EmbeddedBroker(schema_registry=True, data_dir=tmp_path) as broker:
        assert Client(broker).register("s", record("R")) == "error 50001"
        assert broker.read("_schemas") == []


def test_subjects_use_the_acls_of_their_topics() -> None:
    with EmbeddedBroker(schema_registry=True, secure=True) as broker:
        admin, alice = Client(broker, broker.admin), Client(broker, broker.add_user("alice"))
        secret = admin.register("Secret", record("Secret"))
        guid = admin(f"GET /schemas/ids/{secret}")["guid"]
        admin.register("Shared", record("Shared"))
        broker.allow("alice", topic="orders")
        broker.allow("alice", "Read", topic="Shared")
        for route in ROUTES:
            template = f"{route.method} /{'/'.join(route.segments)}"
            request = template.format(subject="Secret", version=1, id=secret, guid=guid)
            assert Client(broker)(request) == "error 401"
            if "{subject}" in template or route.method in ("PUT", "DELETE"):
                assert alice(request) == "error 40301", request
            elif "{id}" in template or "{guid}" in template:
                assert alice(request) == "error 40403", request
            if route.method in ("PUT", "DELETE"):
                for subject in ("Shared", ":.:") if route.segments[0] != "subjects" else ["Shared"]:
                    assert alice(template.format(subject=subject, version=1)) == "error 40301", request
        assert alice.register("Shared", record("Shared")) == "error 40301"
        assert alice.register("orders-value", record("Order")) == 3
        assert alice("GET /subjects") == [s["subject"] for s in alice("GET /schemas")] == ["Shared", "orders-value"]
        assert alice("PUT /mode/orders-key", {"mode": "IMPORT"}) == {"mode": "IMPORT"}
        assert alice.register("orders-key", record("Key"), id=2**31 - 1) == "error 40301"


def test_references_of_a_readable_schema_are_readable() -> None:
    with EmbeddedBroker(schema_registry=True, secure=True) as broker:
        admin, alice = Client(broker, broker.admin), Client(broker, broker.add_user("alice"))
        ids = [admin.register("City", record("City", *fields)) for fields in ([], ["secret?"])]
        admin.register("Address", referrer("Address", "City"))
        broker.allow("alice", topic="orders")
        assert alice.register("orders-value", referrer("Order", "Address")) == "error 40301"
        admin.register("orders-value", referrer("Order", "Address"))
        for request in (
            "GET /subjects/City/versions/1",
            "GET /subjects/Address/versions/1/schema",
            "GET /schemas/ids/1",
        ):
            assert alice(request) == admin(request)
        assert alice("POST /subjects/City", record("City"))["id"] == ids[0]
        assert alice("POST /subjects/City", record("City", "secret?")) == "error 40301"
        assert alice(f"GET /schemas/ids/{ids[1]}") == "error 40403"
        for version in (2, 3, -1):
            assert alice(f"GET /subjects/City/versions/{version}") == "error 40301"
            for path in ("/subjects/{}", "/subjects/{}/versions", "/compatibility/subjects/{}/versions?verbose=true"):
                assert alice(f"POST {path.format('orders-value')}", referrer("Order", "City", version)) == "error 40301"
        assert alice.register("orders-key", referrer("Key", "Address")) == 5
        for query, is_readable in (("", True), ("?permanent=true", False)):
            for subject in ("orders-key", "orders-value"):
                admin(f"DELETE /subjects/{subject}{query}")
            assert (alice("GET /subjects/City/versions/1") != "error 40301") == is_readable


def test_id_of_a_record_that_repair_removed_is_not_assigned_again() -> None:
    with EmbeddedBroker(schema_registry=True) as broker:
        client = Client(broker)
        assert [client.register(name, record(name)) for name in ("Kept", "Lost")] == [1, 2]
        broker.stop()
        segment = broker.data_dir / "_schemas-0" / f"{0:020}.log"
        segment.write_bytes(segment.read_bytes().replace(b"Lost", b"LOST"))
        cli.run("repair", "--execute", str(broker.data_dir))
        broker.start()
        assert client("GET /subjects") == ["Kept"]
        assert client.register("New", record("New")) == 3


def test_record_that_could_not_be_replayed_is_not_written() -> None:
    topic = Topic("_schemas", 1, config={**SCHEMAS.config, "max.message.bytes": 10_000_000})
    text = 'syntax = "proto2"; message M { optional bytes b = 1 [default = "' + "\x7f" * 900_000 + '"]; }'
    body = json.dumps({"schemaType": "PROTOBUF", "schema": text}, ensure_ascii=False).encode()
    with EmbeddedBroker(schema_registry=True, topics=[topic]) as broker:
        assert Client(broker)("POST /subjects/large/versions", body) == "error 42209"
        assert Client(broker)("GET /subjects") == []


def test_clients_cannot_make_the_topic_unsafe() -> None:
    with EmbeddedBroker(schema_registry=True, topics=[Topic("_schemas", 3)]) as broker:
        target = ("--topic", "_schemas", "--bootstrap-server", broker.bootstrap_servers)
        assert Client(broker).register("s", record("R")) == 1
        for command in (
            "topics --delete",
            "topics --alter --partitions 2",
            "configs --alter --add-config cleanup.policy=delete",
        ):
            assert cli.run_unchecked(*command.split(), *target).code == 1
        cli.run("configs", "--alter", "--add-config", "segment.ms=60000", *target)
        assert Client(broker)("GET /subjects") == ["s"]


def test_schema_whose_id_another_registry_assigned_twice_gets_a_new_one() -> None:
    with EmbeddedBroker(schema_registry=True) as broker:
        client = Client(broker)
        broker.produce("_schemas", *(foreign_schema(name, 1, 7, record(name)) for name in ("First", "Second")))
        assert client("DELETE /subjects/First") == [1]
        assert client("GET /schemas/ids/7") == record("First") | ANY_GUID
        assert client("POST /subjects/Second", record("Second")) == "error 40403"
        assert [client.register("Second", record("Second")) for _ in range(2)] == [8, 8]


def test_schemas_beyond_the_state_budget_are_loaded_and_a_deletion_frees_it() -> None:
    with EmbeddedBroker(schema_registry=True, config={"odradek.state.memory.bytes": 100_000}) as broker:
        client = Client(broker)
        large = [record(f"R{number}", "a" * 100_000) for number in range(4)]
        broker.produce("_schemas", *(foreign_schema("old", n, n, body) for n, body in enumerate(large, 1)))
        assert client("GET /subjects/old/versions") == [1, 2, 3, 4]
        assert client.register("new", record("New")) == "error 42205"
        assert "odradek.state.memory.bytes" in client.message
        assert client("PUT /config/new", {"compatibility": "NONE"}) == "error 42205"
        assert client("DELETE /subjects/old") == client("DELETE /subjects/old?permanent=true") == [1, 2, 3, 4]
        assert client.register("new", record("New")) == 5


def test_only_subject_selects_the_versions_of_one_subject() -> None:
    with EmbeddedBroker(schema_registry=True) as broker:
        call = Client(broker)
        assert [call.register(subject, record(subject[0])) for subject in ("a", "ab", "c")] == [1, 1, 2]
        assert call("GET /schemas/ids/1/subjects?onlySubject=a") == ["a"]
        assert call("GET /schemas/ids/1/subjects?onlySubject=c") == "error 40403"
        assert call("POST /subjects/a", record("a") | {"padding": [[]] * 5000}) == "error 400"


def test_oversized_and_deeply_nested_records_are_skipped() -> None:
    values = [b'{"x":%b}' % (b"[" * depth + b"]" * depth) for depth in range(900, 1000)]
    values.append(b'{"x":"%b"}' % (b" " * (5 << 20)))
    batch = batches.build(
        [batches.Record(value, b'{"keytype":"CONFIG"}', (), 1) for value in values], codec=batches.GZIP
    )
    with EmbeddedBroker(schema_registry=True) as broker:
        call = Client(broker)
        assert call.register("a", record("a")) == 1
        host, _, port = broker.bootstrap_servers.rpartition(":")
        with RawClient((host, int(port))) as client:
            client.append("_schemas", batch)
        assert call("GET /subjects") == ["a"]
        assert call("GET /config") == {"compatibilityLevel": "BACKWARD"}


@pytest.mark.parametrize("is_replaced", [False, True])
def test_schema_that_is_too_large_to_load_is_never_overwritten(is_replaced: bool) -> None:
    large = foreign_schema("a", 2, 3, record("a", "x?") | {"metadata": [[]] * 50_000})
    replacements = [foreign_schema("a", 2, 3, record("a", "x?"))] * is_replaced
    with EmbeddedBroker(schema_registry=True, topics=[SCHEMAS]) as broker:
        broker.produce("_schemas", foreign_schema("a", 1, 1, record("a")), large, *replacements)
        call = Client(broker)
        assert call("GET /subjects/a/versions") == ([1, 2] if is_replaced else [1])
        assert call.register("a", record("a", "y?")) == (4 if is_replaced else "error 50001")
