"""Floods of the routes in the Kafka and HTTP route tables."""

import itertools
from collections.abc import Sequence
from contextlib import suppress

from odradek.broker.api.routes import ROUTES
from tests.support.checkers.acl_matrix import requests
from tests.support.clients import http_client, wire
from tests.support.clients.offsets import commit
from tests.support.faults.large_requests import exchange
from tests.support.faults.tenant_attacks.deployment import DISCONNECTS, TOPIC, Tenant

KAFKA_ROUTES = [key.name.lower() for key in ROUTES]
HTTP_ROUTES = http_client.HTTP_ROUTES
PIPELINED_REQUESTS = 8
HTTP_CONNECTIONS = 8


def flood_kafka_routes(attacker: Tenant, apis: Sequence[str], pause_s: float = 0) -> None:
    """Flood each node with the requests of the ACL matrix, on one connection per API."""
    client, deployment = attacker.connect(), attacker.deployment
    topic_ids = {requests.SCRATCH: requests.MISSING_ID}
    for topic in (requests.TOPIC, requests.OTHER):
        if client.topic(topic).error_code:
            attacker.create_topic(2, topic)
        topic_ids[topic] = client.topic(topic).topic_id
    samples = requests.build_requests(topic_ids, str(deployment.leader.data_directory))
    floods = []
    for api in apis:
        version = client.max_version(api)
        schema = wire.request_schema(api, version)
        variants = [sample.values for sample in samples if sample.api == api and version in sample.versions] or [{}]
        frames = [client.frame(api, version, **requests.prune(schema, values))[1] for values in variants]
        with attacker.connect() as probe:
            assert exchange(probe, frames[0]), f"{api} was not served"
        floods.append(frames * max(1, PIPELINED_REQUESTS // len(frames)))
    for frames, node in itertools.product(floods, deployment.nodes):
        attacker.flood(frames, node=node, pause_s=pause_s)


def flood_http_routes(attacker: Tenant, routes: Sequence[str], pause_s: float = 0) -> None:
    """Request each route as HTML and JSON, and post to it. `*` stands for a topic or group."""
    commit(attacker.connect(attacker.deployment.group_coordinator), TOPIC, TOPIC, 0)
    paths = [route.replace("*", TOPIC) for route in routes]
    for path in paths:
        with suppress(*DISCONNECTS):
            assert attacker.http(path).status < 500, path
    variants = ({}, {"headers": {"Accept": "application/json"}}, {"form": "partition=2&value=" + "x" * 10_000})
    calls = itertools.cycle(itertools.product(variants, paths))

    def send() -> None:
        options, path = next(calls)
        attacker.http(path, **options)

    attacker.repeat(send, HTTP_CONNECTIONS, pause_s=pause_s / PIPELINED_REQUESTS)
