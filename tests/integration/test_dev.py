"""`odradek dev`: its process, its control API, and the OpenAPI file, against which every response is validated."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from importlib.resources import files
from typing import get_args
from urllib.request import Request, urlopen

import jsonschema
import pytest
import yaml
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, ConfigResource

from odradek.testing._dev.operations import ROUTES, Operations
from odradek.testing._dev.server import list_fields, list_json_types
from odradek.testing.faults import FaultFilter
from tests.support.clients.other_user import OTHER_UID, create_socket_as, needs_root, request_status
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.runner.ports import free_port

pytestmark = pytest.mark.single_node("odradek dev runs its own broker")

COMMAND = (sys.executable, "-m", "odradek", "dev", "--port=0", "--control-port=0")
OPENAPI = yaml.safe_load((files("odradek.testing._dev") / "openapi.yaml").read_text())
DROP = {"type": "drop_response", "api": "Produce", "topic": "t", "times": 1}
TIMEOUT_S = 60


class Dev:
    def __init__(self, process):
        self.process = process
        self.control = next(line for line in process.stdout if "Control API" in line).split("//")[1].strip()
        self.status = self.call("GET /")
        self.bootstrap = self.status["bootstrap_servers"]
        self.address = ("127.0.0.1", int(self.bootstrap.split(":")[1]))

    def call(self, request, body=None, *, status=200, headers={}):  # noqa: B006
        method, target = request.split()
        with closing(HTTPConnection(self.control, timeout=TIMEOUT_S)) as connection:
            connection.request(method, target, json.dumps(body) if isinstance(body, dict) else body, headers)
            response = connection.getresponse()
            text, media_type = response.read().decode(), response.headers.get_content_type()
        assert response.status == status, text
        result = json.loads(text) if media_type == "application/json" else text
        name = "Error"
        if status == 200:
            (path,) = (path for path in ROUTES if re.fullmatch(re.sub("{.*}", "[^/]+", path), target.split("?")[0]))
            name = OPENAPI["paths"][path][method.lower()]["responses"]["200"]["$ref"].split("/")[-1]
        schema = OPENAPI["components"]["responses"][name]["content"][media_type]["schema"]
        jsonschema.validate(result, {**schema, "components": OPENAPI["components"]})
        assert all(field in result for field in schema.get("properties", ()))
        return result

    def seed(self, *values, **options):
        self.call("POST /topics/t/records", {"records": [{"key": "k", "value": value} for value in values], **options})

    def read(self, query=""):
        return [record["value"] for record in self.call(f"GET /topics/t/records?{query}")["records"]]

    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(self.address) == 0


@contextmanager
def run_dev(directory, *arguments, **variables):
    environment = {**os.environ, "TMPDIR": str(directory), **variables}
    with subprocess.Popen([*COMMAND, *arguments], env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Dev(process)
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def shared_dev(tmp_path_factory):
    with run_dev(tmp_path_factory.mktemp("dev"), f"--internal-address=kafka:{free_port()}") as dev:
        yield dev


@pytest.fixture
def dev(shared_dev):
    shared_dev.call("POST /reset")
    return shared_dev


def send(producer, value):
    producer.produce("t", value)
    assert producer.flush(TIMEOUT_S) == 0


@needs_root
@pytest.mark.linux
def test_proxies_and_other_users_get_no_records(dev):
    dev.seed("secret")
    for url in (dev.control, dev.status["console_url"]):
        address = ("127.0.0.1", int(url.rstrip("/").rpartition(":")[2]))
        statuses = [
            request_status(create_socket_as(uid), address, f"GET /topics/t/records HTTP/{version}")
            for uid, version in ((0, "1.1"), (0, "1.0"), (OTHER_UID, "1.1"))
        ]
        assert statuses == [200, 403, 403]


def test_openapi_file_matches_the_implementation(shared_dev):
    assert yaml.safe_load(shared_dev.call("GET /openapi.yaml")) == OPENAPI
    assert OPENAPI["paths"].keys() == ROUTES.keys()
    assert FaultFilter.__optional_keys__ <= list_fields(Operations.add_fault).keys()
    for path, item in OPENAPI["paths"].items():
        assert item.keys() - {"parameters"} == set(map(str.lower, ROUTES[path]))
        assert [parameter["name"] for parameter in item.get("parameters", ())] == re.findall("{(.*?)}", path)
        for method, operation in ROUTES[path].items():
            described, fields = item[method.lower()], list_fields(operation)
            schema = {"properties": {each["name"]: each["schema"] for each in described.get("parameters", ())}}
            if "requestBody" in described:
                schema = described["requestBody"]["content"]["application/json"]["schema"]
            assert schema["properties"].keys() == fields.keys()
            for name, field in fields.items():
                declared = schema["properties"][name]
                assert list_json_types(field) in (declared["type"], [declared["type"]])
                assert (name in schema.get("required", ())) == (field.default is field.empty)
                assert declared.get("default", field.default) == field.default
                assert declared.get("enum", []) == [each for each in get_args(field.annotation) if type(each) is str]


@pytest.mark.parametrize(("is_idempotent", "copies"), [(False, 2), (True, 1)])
def test_lost_response_is_counted(dev, is_idempotent, copies):
    dev.call("POST /topics", {"name": "t", "replication_factor": 3, "config": {"min.insync.replicas": 2}})
    fault = dev.call("POST /faults", DROP)
    assert fault == {**DROP, "id": fault["id"], "count": 0, "active": True}
    send(Producer({"bootstrap.servers": dev.bootstrap, "enable.idempotence": is_idempotent}), "pay")
    assert dev.read() == ["pay"] * copies
    assert dev.call(f"GET /faults/{fault['id']}?at_least=1") == {**fault, "count": 1, "active": False}


def test_journal_is_disabled(dev):
    dev.call("POST /topics", {"name": "t"})
    admin = AdminClient({"bootstrap.servers": dev.bootstrap})
    (described,) = admin.describe_configs([ConfigResource("topic", "t")]).values()
    assert described.result(TIMEOUT_S)["journal.enable"].value == "false"


def test_faults_can_be_removed(dev):
    first = dev.call("POST /faults", {"type": "delay", "api": "Metadata", "delay_s": 600})
    dev.call("POST /faults", {"type": "error", "api": "Metadata", "error": "LEADER_NOT_AVAILABLE"})
    assert not dev.call(f"DELETE /faults/{first['id']}")["active"]
    assert [fault["active"] for fault in dev.call("GET /faults")["faults"]] == [False, True]
    assert [fault["active"] for fault in dev.call("DELETE /faults")["faults"]] == [False, False]


def test_records_keep_all_fields(dev):
    record = {"key": {"base64": "/w=="}, "value": None, "headers": [["a", "é&" * 2000], ["a", None]], "timestamp": 5}
    as_curl = {"Content-Type": "application/x-www-form-urlencoded"}
    written = dev.call("POST /topics/t/records", {"records": [record]}, headers=as_curl)
    assert written == {"records": [{**record, "topic": "t", "partition": 0, "offset": 0}]}
    assert dev.call("GET /topics/t/records") == written


def test_numbers_in_records_keep_their_text(dev):
    dev.call("POST /clock/advance", {"seconds": 0.5})
    dev.call("POST /topics/t/records", '{"records": [{"value": {"total": 10.50}}]}')
    assert dev.read() == ['{"total":10.50}']


def test_clock_compaction_and_retention(dev):
    dev.call("POST /topics", {"name": "t", "config": {"cleanup.policy": "compact,delete"}})
    dev.seed("old", "new")
    dev.call("POST /topics/t/compaction")
    assert dev.read() == ["new"]
    dev.call("POST /clock/advance", {"seconds": 8 * 86_400})
    dev.call("POST /topics/t/retention")
    assert dev.read() == []


def test_outages_keep_data_and_ports(dev):
    dev.seed("kept")
    for begin, end in (("stop", "start"), ("crash", "restart")):
        assert not dev.call(f"POST /{begin}")["running"]
        assert not dev.is_listening()
        dev.call("POST /faults", DROP, status=409)
        assert dev.call(f"POST /{end}") | {"now_ms": 0} == dev.status | {"now_ms": 0}
        assert dev.is_listening()
        assert dev.read() == ["kept"]
    assert "clean=False" in dev.call("GET /log")


def test_long_fraction_keeps_its_digits(dev):
    amount, schema = "1.123456789012345678", json.dumps({"schemaType": "JSON", "schema": "{}"}).encode()
    versions = dev.status["schema_registry_url"] + "/subjects/t-value/versions"
    urlopen(Request(versions, schema, {"Content-Type": "application/json"})).close()
    dev.call("POST /topics/t/records", f'{{"records": [{{"value": {amount}}}], "use_schema": true}}')
    with urlopen(f"http://{dev.control}/topics/t/records?use_schema=true") as response:
        assert json.load(response, parse_float=str)["records"][0]["value"] == amount


def test_groups_and_schemas_last_until_a_reset(dev):
    subjects = dev.status["schema_registry_url"] + "/subjects"
    schema = json.dumps({"schema": '"int"'}).encode()
    urlopen(Request(f"{subjects}/t-value/versions", schema, {"Content-Type": "application/json"})).close()
    dev.seed(7, use_schema=True)
    assert dev.read("use_schema=true") == [7]
    id_in_header = {"value": "\x10", "headers": {"__value_schema_id": "\0\0\0\0\1"}}
    dev.call("POST /topics/u/records", {"records": [id_in_header]})
    assert dev.call("GET /topics/u/records?use_schema=true")["records"][0]["value"] == 8
    config = {"group.id": "a/b", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    with closing(Consumer({"bootstrap.servers": dev.bootstrap, **config})) as consumer:
        consumer.subscribe(["t"])
        consumer.commit(consumer.poll(TIMEOUT_S), asynchronous=False)
        assert dev.call("GET /groups/a%2Fb/offsets?caught_up_on=t")["offsets"][0]["offset"] == 1
        assert dev.call("GET /groups/a%2Fb/members?count=1") == dev.call("POST /groups/a%2Fb/expire-member")
    dev.call("POST /faults", {"type": "disconnect", "api": "Metadata"})
    dev.call("POST /clock/advance", {"seconds": 86_400})

    assert dev.call("POST /reset")["now_ms"] <= time.time() * 1000

    with RawClient(dev.address) as client, urlopen(subjects) as response:
        assert "t" not in [topic.name for topic in client.metadata(None).topics]
        assert json.load(response) == []
    assert dev.call("GET /groups/a%2Fb/offsets") == {"offsets": []}
    assert dev.call("GET /faults") == {"faults": []}


def test_producer_that_outlives_a_reset_is_not_mistaken_for_a_new_one(dev):
    config = {"bootstrap.servers": dev.bootstrap, "enable.idempotence": True}
    old = Producer(config)
    old.produce("other", "before")
    assert old.flush(TIMEOUT_S) == 0
    dev.call("POST /reset")
    send(Producer(config), "new")
    send(old, "old")
    assert dev.read() == ["new", "old"]


def test_advertised_address_keeps_data_and_survives_a_reset(dev):
    dev.seed("kept")
    try:
        dev.call("POST /advertised-address", {"address": "mapped.invalid:32768"})
        assert dev.read() == ["kept"]
        dev.call("POST /reset", headers={"Host": "mapped.invalid:32769"})
        assert dev.call("GET /groups/g/offsets") == {"offsets": []}
        with RawClient(dev.address) as client:
            assert [(each.host, each.port) for each in client.metadata([]).brokers] == [("mapped.invalid", 32768)]
    finally:
        dev.call("POST /advertised-address", {"address": dev.bootstrap})


def test_bad_input_gets_the_valid_choices(dev):
    for request, body, status, hint in (
        ("POST /faults", {}, 400, "drop_response"),
        ("POST /faults", {**DROP, "type": "clear"}, 400, "drop_response"),
        ("POST /faults", {**DROP, "api": "Send"}, 400, "OffsetCommit"),
        ("POST /faults", {**DROP, "type": "error", "error": "OOPS"}, 400, "NOT_ENOUGH_REPLICAS"),
        ("POST /faults", {**DROP, "type": "delay"}, 400, "delay_s"),
        ("POST /faults", {**DROP, "clientId": "c"}, 400, "client_id"),
        ("POST /faults", {**DROP, "times": True}, 400, "integer"),
        ("POST /faults", "{", 400, "JSON"),
        ("POST /faults", "[]", 400, "object"),
        ("POST /clock/advance", {"seconds": -1}, 400, "negative"),
        ("POST /advertised-address", {"address": "localhost"}, 400, "HOST:PORT"),
        ("POST /topics", {"name": "t", "partitions": 2**40}, 400, ""),
        ("POST /topics", {"name": "a b"}, 400, "a b"),
        ("POST /topics/t/records", {"records": [{"value": "v"}, {"value": "v", "k": 1}]}, 400, "records[1]"),
        ("POST /groups/g/expire-member", None, 400, "no members"),
        ("GET /topics/t/records?at_least=x", None, 400, "integer"),
        ("GET /topics/t/records?at_least=1&timeout_s=0", None, 504, "does not exist"),
        ("GET /faults/0", None, 404, "/faults"),
        ("GET /outage", None, 404, "/stop"),
        ("GET /reset", None, 405, "POST"),
    ):
        assert hint in dev.call(request, body, status=status)["error"]


def test_web_pages_and_foreign_hosts_are_rejected(dev):
    for name, value in (
        ("Host", "evil.example"),
        ("Origin", "http://localhost:3000"),
        ("Sec-Fetch-Site", "cross-site"),
    ):
        dev.call("POST /crash", status=403, headers={name: value})
    for host in ("localhost:32769", "172.17.0.2:9405", "kafka:9405"):
        assert dev.call("GET /", headers={"Host": host})["running"]


@pytest.mark.linux
def test_control_api_listens_only_on_its_loopback_address(shared_dev):
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.2", int(shared_dev.control.split(":")[1])))


@pytest.mark.parametrize(
    ("signum", "operation"), [(signal.SIGINT, "reset"), (signal.SIGKILL, "reset"), (signal.SIGKILL, "crash")]
)
def test_exit_removes_the_broker_and_only_its_own_directory(tmp_path, signum, operation):
    (foreign := tmp_path / "foreign").mkdir()
    with run_dev(tmp_path, KAFKA_LOG_DIRS=str(foreign)) as dev, closing(HTTPConnection(dev.control)) as waiting:
        dev.call(f"POST /{operation}")
        waiting.request("GET", "/topics/t/records?at_least=1&timeout_s=3600")
        dev.call("GET /")
        assert len(list(tmp_path.glob("odradek-*/data*"))) == 1
        dev.process.send_signal(signum)
        assert dev.process.wait(TIMEOUT_S) in (0, -signal.SIGKILL)
    eventually(lambda: not dev.is_listening() and list(tmp_path.iterdir()) == [foreign], timeout_s=TIMEOUT_S)
    assert not any(foreign.iterdir())


def test_busy_ports_and_foreign_storage_are_reported_in_one_line(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        cases = {option: f"{option}={busy.getsockname()[1]}" for option in ("--port", "--control-port")}
        cases |= {key: f"--override={key}={tmp_path}" for key in ("log.dirs", "metadata.log.dir")}
        for culprit, argument in cases.items():
            result = subprocess.run([*COMMAND, argument], capture_output=True, text=True, timeout=TIMEOUT_S)
            assert result.returncode == 1
            assert culprit in result.stderr.splitlines()[-1]
            assert "Traceback" not in result.stderr
