"""Topics, groups, clients and users with names as long as those that Kafka Streams and Kafka Connect generate."""

from __future__ import annotations

import json
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from odradek.broker.web.console import FormPath, PagePath
from tests.integration.console.deployments import Deployment
from tests.support.clients import cli
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import eventually
from tests.support.clients.routing_client import RoutingClient
from tests.support.clients.streams_application import StreamsApplication
from tests.support.formats import batches

UUID = "3f2b8c1e-7a4d-4e9b-b6f0-5d1c9a8e2f47"
APPLICATION = "com.example.payments.fraud-detection-enrichment-v2"
CHANGELOG = f"{APPLICATION}-KSTREAM-AGGREGATE-STATE-STORE-0000000017-changelog"
TOPIC = "cdc.production_eu_central_1.inventory.public.customer_shipping_addresses"
CONNECTOR = "snowflake_sink_customer_shipping_addresses_production"
GROUP = f"connect-{CONNECTOR}"
ACCOUNT = "svc_kafka_connect_production_eu_central_1@data-platform.example.com"
SUBJECT = f"{TOPIC}-value"
UNBROKEN = "0123456789abcdef" * 8

_QUERIES = {
    PagePath.RECORD: {"partition": 0, "offset": 1},
    PagePath.RETENTION: {"offset": 1},
    PagePath.SCHEMA: {"subject": SUBJECT},
    FormPath.RESET_OFFSETS: {"strategy": "latest"},
    FormPath.DELETE_RECORDS: {"strategy": "offset", "value": 3},
    FormPath.NEW_SCHEMA: {"subject": SUBJECT},
    FormPath.USER: {"name": ACCOUNT},
    FormPath.DELETE_USER: {"name": ACCOUNT},
}


def populate(deployment: Deployment, registry_url: str) -> dict[str, str]:
    """Create the resources on secured brokers, and return a path for every page, by a short name."""
    _run_clients(deployment)
    for command in (
        f"configs --alter --user {ACCOUNT} --add-config SCRAM-SHA-512=[password=secret]",
        f"configs --alter --user {ACCOUNT} --client connector-consumer-{CONNECTOR}-0 "
        "--add-config consumer_byte_rate=52428800,request_percentage=50",
        f"acls --add --allow-principal User:{ACCOUNT} --consumer --topic {TOPIC} --group {GROUP}",
        f"acls --add --allow-principal User:CN=fraud-detection.payments.svc.cluster.local,OU=Payments,O=Example "
        f"--transactional-id {APPLICATION} --topic {APPLICATION} --resource-pattern-type prefixed",
        "acls --add --deny-principal User:* --deny-host 198.51.100.23 --operation AlterConfigs --topic *",
    ):
        cli.run(*command.split(), bootstrap=deployment.bootstrap)

    def call(url: str, body: bytes | None = None) -> dict:
        headers = deployment.login_headers("admin") | dict.fromkeys(("Accept", "Content-Type"), "application/json")
        with urlopen(Request(url, body, headers), timeout=60) as response:
            return json.load(response)

    schema = {"type": "record", "name": "Value", "namespace": TOPIC, "fields": [{"name": "id", "type": "long"}]}
    call(f"{registry_url}/subjects/{SUBJECT}/versions", json.dumps({"schema": json.dumps(schema)}).encode())
    queries = _QUERIES | {FormPath.DELETE_ACL: {"digest": call(f"{deployment.url}/acls")["rows"][-1]["digest"]}}
    return {
        route.name.lower(): route.replace("*", GROUP if "groups" in route else TOPIC)
        + f"?{urlencode(queries.get(route, {}))}"
        for route in (*PagePath, *FormPath)
        if route != PagePath.STATUS
    } | {
        "skip_preview": f"/groups/{GROUP}/skip?partition=0&offset=3",
        "streams_group": f"/groups/{APPLICATION}",
        "setting": f"/topics/{CHANGELOG}/settings?setting=retention.ms",
    }


def _run_clients(deployment: Deployment) -> None:
    address = deployment.nodes[0].host, deployment.nodes[0].port
    with RoutingClient(address, client_id=f"connector-consumer-{CONNECTOR}-0") as client:
        client.request("metadata", 4, topics=[{"name": TOPIC}], allow_auto_topic_creation=False)
        client.create_topic(TOPIC, 2, retention_ms="-1")
        value = json.dumps({"op": "u", "after": {"id": 1042, "city": "Prague"}, "source": {"name": TOPIC}})
        for partition in (0, 1):
            client.append(TOPIC, batches.from_values(*[value] * 5), partition)
            commit(client, GROUP, TOPIC, 1, partition=partition)
        commit(client, UNBROKEN, TOPIC, 5)
        member = {"member_id": f"connector-consumer-{CONNECTOR}-0-{UUID}", "rebalance_timeout_ms": 60_000}
        member |= {"group_id": GROUP, "member_epoch": 0, "subscribed_topic_names": [TOPIC], "topic_partitions": []}
        eventually(lambda: not client.request("consumer_group_heartbeat", 1, **member).error_code)
    with RoutingClient(address, client_id=f"{APPLICATION}-{UUID}-StreamThread-1-consumer") as client:
        StreamsApplication(client, deployment.bootstrap, APPLICATION, changelog=CHANGELOG).start(2)
        client.fetch(CHANGELOG, 99)
        client.request("describe_topic_partitions", 0, topics=[{"name": f"{TOPIC}.dead_letters"}])
