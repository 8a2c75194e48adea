"""Listener parsing and advertised addresses."""

from __future__ import annotations

import pytest

from odradek.config.builders import build_network_config
from odradek.config.errors import InvalidConfig
from odradek.config.resolver import ConfigResolver
from odradek.config.sources import SourcedValue
from odradek.config.views import ListenerConfig

KRAFT_MAP = "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,INTERNAL:PLAINTEXT"


def make_network_config(host_name="host.example", **static):
    configured = {name.replace("_", "."): SourcedValue(text, "test") for name, text in static.items()}
    return build_network_config(ConfigResolver(configured), get_host_name=lambda: host_name)


def validation_error(**static):
    with pytest.raises(InvalidConfig) as exc_info:
        make_network_config(**static)
    assert "\n" not in exc_info.value.message
    return exc_info.value.message


def test_advertised_address_defaults_to_bind_address():
    assert make_network_config(listeners="PLAINTEXT://127.0.0.1:9092").listeners == (
        ListenerConfig("PLAINTEXT", "PLAINTEXT", "127.0.0.1", 9092, "127.0.0.1", 9092),
    )


def test_lower_case_scheme():
    assert make_network_config(listeners="plaintext://127.0.0.1:9092").listeners[0].name == "PLAINTEXT"


@pytest.mark.parametrize("host", ["0.0.0.0", "", "[::]"])
def test_wildcard_advertises_the_host_name(host):
    listener = make_network_config(listeners=f"PLAINTEXT://{host}:9092").listeners[0]
    assert listener.host == host.strip("[]")
    assert (listener.advertised_host, listener.advertised_port) == ("host.example", 9092)


def test_wildcard_is_rejected_if_host_name_does_not_resolve():
    with pytest.raises(InvalidConfig, match=r"set advertised\.listeners"):
        make_network_config(host_name=None, listeners="PLAINTEXT://0.0.0.0:9092")


def test_empty_advertised_host_means_the_host_name():
    [listener] = make_network_config(
        listeners="PLAINTEXT://10.0.0.1:1", advertised_listeners="PLAINTEXT://:2"
    ).listeners
    assert (listener.advertised_host, listener.advertised_port) == ("host.example", 2)


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
def test_wildcard_is_never_advertised(host):
    message = validation_error(listeners="PLAINTEXT://0.0.0.0:9092", advertised_listeners=f"PLAINTEXT://{host}:9092")
    assert "advertised.listeners" in message and "wildcard" in message


def test_ipv6_and_port_zero():
    listener = make_network_config(listeners="PLAINTEXT://[::1]:0").listeners[0]
    assert (listener.host, listener.port, listener.advertised_host, listener.advertised_port) == ("::1", 0, "::1", 0)


def test_controller_listeners_are_not_advertised_to_clients():
    config = make_network_config(
        listeners="PLAINTEXT://:9092,CONTROLLER://:9093",
        advertised_listeners="PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093",
        controller_listener_names="CONTROLLER",
        listener_security_protocol_map=KRAFT_MAP,
    )
    assert [listener.name for listener in config.listeners] == ["PLAINTEXT"]
    assert config.controller_listeners == (ListenerConfig("CONTROLLER", "PLAINTEXT", "", 9093, "localhost", 9093),)


def test_controller_listener_defaults_to_plaintext_on_localhost():
    config = make_network_config(
        host_name=None, listeners="PLAINTEXT://127.0.0.1:1,QUORUM://:2", controller_listener_names="QUORUM"
    )
    assert config.controller_listeners == (ListenerConfig("QUORUM", "PLAINTEXT", "", 2, "localhost", 2),)


def test_controller_listener_missing_from_protocol_map_is_rejected():
    message = validation_error(
        listeners="PLAINTEXT://127.0.0.1:1,QUORUM://:2",
        controller_listener_names="QUORUM",
        listener_security_protocol_map=KRAFT_MAP,
    )
    assert "Invalid value QUORUM for configuration listeners" in message


def test_several_named_listeners():
    config = make_network_config(
        listeners="PLAINTEXT://10.0.0.1:9092,INTERNAL://10.0.0.1:9094",
        advertised_listeners="INTERNAL://inside:9094,PLAINTEXT://outside:19092",
        inter_broker_listener_name="internal",
        listener_security_protocol_map=KRAFT_MAP,
    )
    assert [(x.name, x.advertised_host, x.advertised_port) for x in config.listeners] == [
        ("PLAINTEXT", "outside", 19092),
        ("INTERNAL", "inside", 9094),
    ]
    assert config.inter_broker_listener_name == "INTERNAL"


@pytest.mark.parametrize(
    "listeners",
    [
        "PLAINTEXT://127.0.0.1:9092,INTERNAL://127.0.0.1:9092",
        "PLAINTEXT://localhost:9092,INTERNAL://other:9092",
        "PLAINTEXT://0.0.0.0:9092,INTERNAL://127.0.0.1:9092",
    ],
)
def test_duplicate_port_is_rejected(listeners):
    message = validation_error(listeners=listeners, listener_security_protocol_map=KRAFT_MAP)
    assert "different port" in message and "9092" in message


def test_ipv4_and_ipv6_can_share_port():
    both = "PLAINTEXT://127.0.0.1:9092,INTERNAL://[::1]:9092"
    assert len(make_network_config(listeners=both, listener_security_protocol_map=KRAFT_MAP).listeners) == 2


def test_duplicate_name_is_rejected():
    assert "different name" in validation_error(listeners="PLAINTEXT://a:1,plaintext://b:2")


@pytest.mark.parametrize(
    "text", ["PLAINTEXT", "PLAINTEXT://a", "PLAINTEXT://a:b", "PLAINTEXT://a:65536", "://a:1", "a:1"]
)
def test_malformed_endpoint_is_rejected(text):
    assert f"Invalid value {text} for configuration listeners" in validation_error(listeners=text)


def test_unsupported_security_protocol_is_rejected():
    message = validation_error(listeners="MINE://127.0.0.1:9092", listener_security_protocol_map="MINE:QUIC")
    assert "QUIC" in message and "PLAINTEXT" in message


def test_listener_without_security_protocol_is_rejected():
    assert "listener.security.protocol.map" in validation_error(listeners="MINE://127.0.0.1:9092")


def test_undefined_advertised_listener_is_rejected():
    message = validation_error(listeners="PLAINTEXT://a:1", advertised_listeners="PLAINTEXT://a:1,INTERNAL://a:2")
    assert "INTERNAL" in message


def test_non_controller_listener_is_required():
    assert "at least one" in validation_error(listeners="CONTROLLER://:9093", controller_listener_names="CONTROLLER")


def test_inter_broker_listener_must_exist():
    message = validation_error(listeners="PLAINTEXT://a:1", inter_broker_listener_name="INTERNAL")
    assert "inter.broker.listener.name" in message and "PLAINTEXT" in message


def test_inter_broker_listener_name_and_protocol_are_mutually_exclusive():
    message = validation_error(
        listeners="PLAINTEXT://a:1", inter_broker_listener_name="PLAINTEXT", security_inter_broker_protocol="PLAINTEXT"
    )
    assert "security.inter.broker.protocol" in message
