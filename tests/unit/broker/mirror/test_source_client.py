"""A mirror's settings and its client trust neither the mirror's creator nor the source."""

import asyncio
import threading
from contextlib import closing

import pytest

from odradek.broker.client.errors import ClientError
from odradek.broker.mirror import source as source_module
from odradek.broker.mirror.source import MAX_RESPONSE_BYTES, SourceCluster
from odradek.broker.security.jaas import OAUTHBEARER_LOGIN_MODULE
from odradek.config.errors import InvalidConfig
from odradek.config.mirror import ALLOWED_URLS_KEY, parse_mirror_config, redact_mirror_configs
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.list_groups import ListedGroup, ListGroupsRequest, ListGroupsResponse
from tests.support.brokers.scripted_broker import DISCONNECT, NO_RESPONSE, RawResponse, ScriptedBroker
from tests.support.runner.waiting import wait_until

REQUIRED = {"bootstrap.servers": "s:1", "mirror.topics.include": ".*"}
ALLOWED_URL = "https://127.0.0.1/token"
URL_KEY = "sasl.oauthbearer.token.endpoint.url"


@pytest.mark.parametrize(
    "configs",
    [
        {"mirror.topics.include": ""},
        {"mirror.groups.include": "("},
        {"mirror.state": "STOPPED"},
        {"mirror.start.offset": "1", "mirror.start.timestamp": "1"},
        {"bootstrap.servers": " "},
        {"ssl.keystore.location": "/secret"},
        {"config.providers": "file"},
        {"ssl.keystore.key": "secret" * 6000},
        {"MII+secret": ""},
        {f"key{number}": "secret" * 5000 for number in range(40)},
    ],
)
def test_invalid_settings_are_rejected_without_showing_secrets(configs):
    with pytest.raises(InvalidConfig) as caught:
        parse_mirror_config(REQUIRED | configs)
    assert "secret" not in str(caught.value)


def test_patterns_match_whole_names():
    config = parse_mirror_config(REQUIRED | {"mirror.topics.exclude": "a|b", "mirror.groups.include": ""})
    assert list(filter(config.includes_topic, ["a", "ab", "_schemas", "__internal"])) == ["ab", "_schemas"]
    assert not config.includes_group("")


def test_unknown_keys_are_redacted():
    assert redact_mirror_configs(REQUIRED | {"pasword": "secret"}) == REQUIRED | {"pasword": None}


@pytest.fixture
def broker():
    with ScriptedBroker({ApiKey.LIST_GROUPS: lambda _: ListGroupsResponse()}) as broker:
        broker.cluster = broker.metadata()
        broker.cluster.cluster_id = "first"
        broker.handlers[ApiKey.METADATA] = lambda _: broker.cluster
        yield broker


def connect(broker, configs=None, run=asyncio.to_thread):
    configs = {"bootstrap.servers": broker.address, **(configs or {})}
    return closing(
        SourceCluster(configs, cluster_id=None, client_id="m", run_in_executor=run, allowed_urls=[ALLOWED_URL])
    )


async def test_connections_are_reused_and_new_ones_verify_the_cluster(broker):
    with connect(broker, {"bootstrap.servers": f"127.0.0.1:1,{broker.address}"}) as source:
        for _ in range(3):
            await source.request(1, ListGroupsRequest())
        assert (source.cluster_id, source.broker_ids, broker.connections) == ("first", [1], 2)
        broker.cluster.cluster_id = "second"
        with pytest.raises(ClientError, match="second"):
            await source.connect(1)
    assert not any(request.message.allow_auto_topic_creation for request in broker.requests(ApiKey.METADATA))


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (DISCONNECT, "closed"),
        (NO_RESPONSE, "timed out"),
        (RawResponse((MAX_RESPONSE_BYTES + 1).to_bytes(4)), "size"),
        (ListGroupsResponse(groups=[ListedGroup()] * 1001), "elements"),
    ],
)
async def test_a_bad_response_is_a_client_error(broker, monkeypatch, response, reason):
    monkeypatch.setattr(source_module, "MAX_RESPONSE_ELEMENTS", 1000)
    broker.handlers[ApiKey.LIST_GROUPS] = lambda _: response
    configs = {"request.timeout.ms": "100"} if response is NO_RESPONSE else {}
    with connect(broker, configs) as source, pytest.raises(ClientError, match=reason):
        await source.request(1, ListGroupsRequest())


@pytest.mark.parametrize(("host", "port"), [("a" * 300, 1), ("127.0.0.1", 1 << 20), ("127.0.0.1", -1)], ids=range(3))
async def test_an_invalid_advertised_address_is_a_client_error(broker, host, port):
    broker.cluster.brokers[0].host, broker.cluster.brokers[0].port = host, port
    with connect(broker) as source, pytest.raises(ClientError):
        await source.connect(1)


async def test_only_large_responses_are_decoded_in_the_executor(broker):
    decoded = []

    async def run(call):
        decoded.append(call())
        return decoded[-1]

    broker.handlers[ApiKey.LIST_GROUPS] = lambda _: ListGroupsResponse(groups=[ListedGroup(group_id="g" * 99)] * 999)
    with connect(broker, run=run) as source:
        assert [await source.request(1, ListGroupsRequest())] == decoded


async def test_stuck_logins_occupy_one_thread_that_shutdown_does_not_wait_for(broker, monkeypatch):
    threads, is_released = [], threading.Event()

    def hang(*_):
        threads.append(threading.current_thread())
        is_released.wait(60)

    monkeypatch.setattr("odradek.broker.client.security.with_security", hang)
    with connect(broker, {"security.protocol": "SSL", "request.timeout.ms": "20"}) as source:
        for _ in range(4):
            with pytest.raises(ClientError):
                await source.metadata([])
    await wait_until(lambda: threads)
    is_released.set()
    assert [thread.daemon for thread in threads] == [True]
    threads[0].join()


@pytest.mark.parametrize(
    ("url", "options", "reason"),
    [
        ("file:///secret", "", ALLOWED_URLS_KEY),
        (f"{ALLOWED_URL}/../secret", "", ALLOWED_URLS_KEY),
        (ALLOWED_URL, 'ssl.truststore.location="/secret"', "ssl.truststore.location"),
        (ALLOWED_URL, '"secret', "sasl.jaas.config"),
    ],
)
async def test_the_creator_cannot_name_files_or_urls(broker, url, options, reason):
    jaas = f'{OAUTHBEARER_LOGIN_MODULE} required clientId="id" clientSecret="secret" {options};'
    configs = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "OAUTHBEARER", "sasl.jaas.config": jaas}
    with connect(broker, configs | {URL_KEY: url}) as source, pytest.raises(ClientError, match=reason) as caught:
        await source.metadata([])
    assert "secret" not in str(caught.value)
    assert not broker.connections


async def test_all_connections_share_a_limit_on_large_responses(broker, monkeypatch):
    monkeypatch.setattr(source_module, "MAX_LARGE_RESPONSES", 1)
    decoding, counts = [], []

    async def run(call):
        decoding.append(call)
        counts.append(len(decoding))
        await wait_until(lambda: len(broker.requests(ApiKey.LIST_GROUPS)) == 2)
        for _ in range(20):
            await source.metadata([])  # small responses do not wait
        decoding.remove(call)
        return call()

    broker.handlers[ApiKey.LIST_GROUPS] = lambda _: ListGroupsResponse(groups=[ListedGroup(group_id="g" * 9999)] * 4)
    with (
        connect(broker, run=run) as source,
        closing(await source.connect(1)) as first,
        closing(await source.connect(1)) as second,
    ):
        await asyncio.gather(*(each.request(ListGroupsRequest(), 0) for each in (first, second)))
    assert counts == [1, 1]


@pytest.mark.parametrize(("metadata", "fetch"), [(9, 12), (12, 11)])
async def test_a_source_that_is_too_old_is_refused(metadata, fetch):
    with (
        ScriptedBroker({}, versions={ApiKey.METADATA: (0, metadata), ApiKey.FETCH: (0, fetch)}) as broker,
        connect(broker) as source,
        pytest.raises(ClientError, match=r"Kafka 2\.8"),
    ):
        await source.metadata([])
