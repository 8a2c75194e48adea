"""The addresses and client settings for the page that explains how to connect. Secrets are always placeholders."""

from __future__ import annotations

import shlex
from typing import NamedTuple
from urllib.parse import parse_qs

from odradek.broker.security.jaas import LOGIN_MODULES
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.config.listeners import WILDCARD_HOSTS, format_local_address
from odradek.config.views import ListenerConfig


class ClientSetup(NamedTuple):
    """One way to connect: a listener and one of its SASL mechanisms, with their security settings."""

    label: str
    address: str
    java: dict[str, str]
    librdkafka: dict[str, str]

    @property
    def cli_options(self) -> str:
        """The connection options of an `odradek` command."""
        return f"-b {shlex.quote(self.address)}" + (" --command-config client.properties" if self.java else "")


class ConnectGuide(NamedTuple):
    """The ways to connect. `registry_url` is empty without the built-in schema registry."""

    setups: list[ClientSetup]
    selected: ClientSetup
    registry_url: str
    has_actions: bool


async def show_connect(page: PageContext) -> PageRenderers:
    """Handle /connect."""
    return page.page("connect.html", guide=read_connect_guide(page))


def read_connect_guide(page: PageContext) -> ConnectGuide | None:
    """Return the guide, or None if the broker is not ready or the user may not see the listeners."""
    components, config = page.components, page.components.config
    listeners = list(components.socket_server.bound_listeners())
    if components.not_ready_reason or not listeners or not page.user.may_describe_cluster():
        return None
    if components.is_clustered and len(listeners) > 1:  # applications usually have a listener of their own
        listeners.sort(key=lambda each: each.name == components.socket_server.inter_broker_listener.name)
    secured = [] if components.security is None else components.security.describe_listeners()
    logins = {each.name: each.mechanisms for each in secured}
    setups = [
        _build_setup(listener, mechanism, has_certificate="SSL" in logins.get(listener.name, ()))
        for listener in listeners
        for mechanism in [each for each in logins.get(listener.name, ()) if each in LOGIN_MODULES] or [""]
    ]
    requested = parse_qs(page.request.query).get("listener", [])
    registry_url = ""
    if config.schema_registry_listener is not None and (port := components.get_registry_port()):
        host, _ = config.schema_registry_listener
        address = format_local_address(listeners[0].advertised_host if host in WILDCARD_HOSTS else host, port)
        registry_url = f"{'https' if page.request.is_tls else 'http'}://{address}"
    selected = next((each for each in setups if each.label in requested), setups[0])
    return ConnectGuide(setups, selected, registry_url, page.user.has_data_access)


def _build_setup(listener: ListenerConfig, mechanism: str, *, has_certificate: bool) -> ClientSetup:
    java = {} if listener.protocol == "PLAINTEXT" else {"security.protocol": listener.protocol}
    if mechanism:
        java["sasl.mechanism"] = mechanism
    librdkafka = dict(java)
    if mechanism == "OAUTHBEARER":
        java |= {
            "sasl.jaas.config": f"{LOGIN_MODULES[mechanism]} required clientId='CLIENT_ID' clientSecret='SECRET';",
            "sasl.login.callback.handler.class": LOGIN_MODULES[mechanism].replace("Module", "CallbackHandler"),
            "sasl.oauthbearer.token.endpoint.url": "TOKEN_URL",
        }
        librdkafka |= {
            "sasl.oauthbearer.method": "oidc",
            "sasl.oauthbearer.client.id": "CLIENT_ID",
            "sasl.oauthbearer.client.secret": "SECRET",
            "sasl.oauthbearer.token.endpoint.url": "TOKEN_URL",
        }
    elif mechanism:
        java["sasl.jaas.config"] = f"{LOGIN_MODULES[mechanism]} required username='USER' password='PASSWORD';"
        librdkafka |= {"sasl.username": "USER", "sasl.password": "PASSWORD"}
    if listener.uses_tls:
        java |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": "ca.pem"}
        librdkafka["ssl.ca.location"] = "ca.pem"
    if has_certificate:
        java |= {"ssl.keystore.type": "PEM", "ssl.keystore.location": "client.pem"}
        librdkafka |= {"ssl.certificate.location": "client.pem", "ssl.key.location": "client.pem"}
    label = f"{listener.name} with {mechanism}" if mechanism else listener.name
    return ClientSetup(
        label, format_local_address(listener.advertised_host, listener.advertised_port), java, librdkafka
    )
