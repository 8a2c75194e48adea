"""Every kind of listener follows a renewed Kubernetes secret, however its stores are configured."""

import asyncio
import os
from pathlib import Path

import pytest

from odradek._properties import format_properties
from odradek.broker.security.keystores import InvalidSslConfig
from odradek.broker.security.tls_listeners import TlsListeners
from odradek.config.builders import build_network_config, list_tls_listeners
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigSource
from odradek.config.validation import validate_broker_configs
from odradek.testing.certificates import CertificateAuthority, Identity
from tests.support.clients.tls import PROVIDERS

KEYS = ("ssl.keystore.key", "ssl.keystore.certificate.chain", "ssl.truststore.certificates")
SOURCES = {
    "files": {"ssl.keystore.location": "SECRET/keystore", "ssl.truststore.location": f"SECRET/{KEYS[2]}"},
    "directory provider": {key: f"${{dir:SECRET:{key}}}" for key in KEYS},
    "file provider": {key: f"${{file:SECRET/properties:{key}}}" for key in KEYS},
}


class Node:
    """The TLS listeners of a broker, whose secret is a symbolic link to a directory."""

    def __init__(self, directory: Path, source: str, *, is_dynamic: bool = False) -> None:
        self.secret = directory / "..data"
        self.renew(CertificateAuthority())
        stores = SOURCES[source] | {"ssl.key.password": "${dir:SECRET:password}"}
        stores = {key: value.replace("SECRET", str(self.secret)) for key, value in stores.items()}
        static = PROVIDERS | {
            "listeners": "SSL://localhost:9093",
            "inter.broker.listener.name": "SSL",
            "odradek.http.ssl.enable": "true",
            "ssl.keystore.type": "PEM",
            "ssl.truststore.type": "PEM",
            "listener.name.ssl.ssl.client.auth": "required",
            **({} if is_dynamic else stores),
        }
        resolver = load_config(None, {}, map("=".join, static.items())).resolver
        self.listeners = list_tls_listeners(resolver, build_network_config(resolver))
        if is_dynamic:
            values = {f"listener.name.{name}.{key}": stores[key] for name in ("ssl", "http") for key in stores}
            values = validate_broker_configs(values, resolver, is_default=False)
            resolver = resolver.with_layers({ConfigSource.DYNAMIC_BROKER: values})
        self.tls = TlsListeners(self.listeners, lambda: resolver, asyncio.to_thread)

    async def start(self) -> TlsListeners:
        await self.tls.load()
        await self.tls.load_client_context(self.listeners[0])
        return self.tls

    def renew(self, authority: CertificateAuthority, identity: Identity | None = None) -> Identity:
        identity = identity or authority.issue_server()
        password = str(identity.certificate.serial_number)
        key, chain = identity.key_pem(password), identity.certificate_pem
        files = dict(zip(KEYS, (key, chain, authority.certificate_pem), strict=True))
        files |= {"properties": format_properties(files).decode(), "keystore": key + chain, "password": password + "\n"}
        version, link = self.secret.with_name(password), self.secret.with_name("link")
        version.mkdir()
        for name, text in files.items():
            (version / name).write_text(text)
        link.symlink_to(version)
        link.replace(self.secret)
        return identity


@pytest.mark.parametrize("is_dynamic", [False, True])
@pytest.mark.parametrize("source", SOURCES)
async def test_key_password_and_truststore_are_renewed(tmp_path: Path, source: str, is_dynamic: bool) -> None:
    node = Node(tmp_path, source, is_dynamic=is_dynamic)
    tls = await node.start()
    authority = CertificateAuthority("CN=Renewed")
    identity = node.renew(authority)
    await tls.reload()
    for name in ("SSL", "HTTP"):
        assert tls[name].context.certificates == [identity.certificate]
        assert tls[name].context.settings.trusted_certificates == [authority.identity.certificate]
    assert [each["subject"] for each in tls.get_client_context("SSL").get_ca_certs()] == [
        ((("commonName", "Renewed"),),)
    ]

    renewed = dict(tls)
    await tls.reload()
    assert tls == renewed, "unchanged stores are not loaded again"
    node.secret.unlink()
    await tls.reload()
    assert tls == renewed


async def test_stores_that_would_disconnect_the_brokers_are_rejected(tmp_path: Path) -> None:
    node = Node(tmp_path, "files")
    tls = await node.start()
    previous = tls["SSL"]
    untrusted = node.renew(CertificateAuthority(), CertificateAuthority("CN=Other").issue_server())
    with pytest.raises(InvalidSslConfig, match="inter-broker"):
        await tls.validate({}, ["listener.name.ssl.ssl.keystore.location"])
    await tls.reload()
    assert tls["SSL"] is previous and tls["HTTP"].context.certificates == [untrusted.certificate]


@pytest.mark.parametrize(
    "variable",
    [
        "${env:SECRET}",
        "${dir:DIR:pipe}",
        "${file:DIR/pipe:key}",
        "${dir:/dev:zero}",
        "${dir:/proc/self:pagemap}",
        "${dir:DIR:\0}",
        f"${{own:DIR/..data:{KEYS[0]}}}",
    ],
)
async def test_a_dynamic_variable_can_neither_reveal_a_value_nor_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv("SECRET", "hunter2")
    os.mkfifo(tmp_path / "pipe")
    tls = await Node(tmp_path, "directory provider").start()
    values = {
        f"listener.name.ssl.{KEYS[0]}": variable.replace("DIR", str(tmp_path)),
        "config.providers": "own",
        "config.providers.own.class": PROVIDERS["config.providers.dir.class"],
    }
    with pytest.raises(InvalidSslConfig) as failure:
        await tls.validate(values, values)
    assert "hunter2" not in str(failure.value)
