"""TLS contexts built from ssl.* settings: store formats, trust, versions, cipher suites and rejected settings."""

import contextlib
import os
import ssl
import subprocess
from datetime import UTC, datetime, timedelta

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import pkcs12

from odradek.broker.security.keystores import InvalidSslConfig, load_truststore
from odradek.broker.security.tls import create_client_context
from odradek.broker.security.tls_server import TlsSession, create_server_context
from odradek.testing.certificates import CertificateAuthority

PASSWORD = "store-secret"
CA = CertificateAuthority()
INTERMEDIATE = CertificateAuthority("CN=Intermediate", parent=CA)
SERVER = INTERMEDIATE.issue_server()
TRUST = {"ssl.truststore.type": "PEM", "ssl.truststore.certificates": CA.certificate_pem}


def inline(identity):
    return {
        "ssl.keystore.type": "PEM",
        "ssl.keystore.key": identity.key_pem(),
        "ssl.keystore.certificate.chain": identity.certificate_pem,
    }


def handshake(server_config, client_config=TRUST, host="localhost"):
    """Complete a handshake in memory and return the client's side."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = TlsSession(create_server_context(server_config))
    client = create_client_context(client_config).wrap_bio(to_client, to_server, server_hostname=host)
    for _ in range(3):
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        is_complete = server.continue_handshake(to_server.read())
        to_client.write(server.read_output())
    assert is_complete
    client.do_handshake()
    return client


def write_pkcs12(path):
    encryption = serialization.BestAvailableEncryption(PASSWORD.encode())
    others = [CertificateAuthority("CN=Unrelated").identity.certificate, *SERVER.intermediates]
    path.write_bytes(
        pkcs12.serialize_key_and_certificates(b"broker", SERVER.key, SERVER.certificate, others, encryption)
    )
    return {"ssl.keystore.location": str(path), "ssl.keystore.password": PASSWORD}


@pytest.mark.parametrize("password", [None, PASSWORD])
@pytest.mark.parametrize("has_memfd", [True, False])
def test_pem_files_load(tmp_path, monkeypatch, password, has_memfd):
    if not has_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    location = SERVER.write_keystore(tmp_path / "server.pem", password)
    handshake(
        {"ssl.keystore.type": "PEM", "ssl.keystore.location": str(location), "ssl.key.password": password},
        {"ssl.truststore.type": "PEM", "ssl.truststore.location": str(CA.write_certificate(tmp_path / "ca.pem"))},
    )


@pytest.mark.parametrize("line_break", ["\n", "\r\n", " ", ""])
def test_inline_pem_loads_with_any_line_breaks(line_break):
    config = inline(SERVER) | {"ssl.keystore.key": SERVER.key_pem(PASSWORD), "ssl.key.password": PASSWORD}
    handshake({key: value.replace("\n", line_break) for key, value in config.items()})


@pytest.mark.parametrize("store_type", ["PKCS12", "JKS", None])
def test_pkcs12_loads_as_either_type_with_only_its_own_chain(tmp_path, store_type):
    config = write_pkcs12(tmp_path / "server.p12") | {"ssl.keystore.type": store_type}
    handshake(config)
    assert create_server_context(config).certificates == [SERVER.certificate, *SERVER.intermediates]


def test_a_keystore_used_as_truststore_does_not_trust_its_issuers(tmp_path):
    config = {key.replace("keystore", "truststore"): value for key, value in write_pkcs12(tmp_path / "s.p12").items()}
    assert load_truststore(config) == [SERVER.certificate]


@pytest.mark.jvm
@pytest.mark.parametrize(("store_type", "key_password"), [("JKS", "key-secret"), ("PKCS12", PASSWORD)])
def test_stores_from_openssl_and_keytool_load(tmp_path, store_type, key_password):
    def run(command):
        subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)

    def keystore(name):
        return {"ssl.keystore.location": str(tmp_path / name), "ssl.keystore.password": PASSWORD}

    SERVER.write_keystore(tmp_path / "server.pem")
    CA.write_certificate(tmp_path / "ca.pem")
    run(f"openssl pkcs12 -export -in server.pem -name broker -out openssl.p12 -passout pass:{PASSWORD}")
    run(f"openssl ec -in server.pem -aes128 -out traditional.pem -passout pass:{PASSWORD}")
    run(
        f"keytool -importkeystore -srckeystore openssl.p12 -srcstorepass {PASSWORD} -srcalias broker -destkeystore keys"
        f" -deststoretype {store_type} -deststorepass {PASSWORD} -destkeypass {key_password}"
    )
    for name in ("keys", "trust"):
        run(
            f"keytool -importcert -noprompt -file ca.pem -keystore {name} -storetype {store_type} -storepass {PASSWORD}"
        )
    trust = {"ssl.truststore.location": str(tmp_path / "trust"), "ssl.truststore.password": PASSWORD}
    keys = keystore("keys") | {"ssl.key.password": key_password}

    handshake(keystore("openssl.p12"), trust)
    traditional_key = (tmp_path / "traditional.pem").read_text()
    handshake(inline(SERVER) | {"ssl.keystore.key": traditional_key, "ssl.key.password": PASSWORD})
    handshake(keys, trust)
    handshake(keys | {"ssl.keystore.type": "PKCS12"}, trust | {"ssl.truststore.type": "PKCS12"})
    both = load_truststore(trust | {"ssl.truststore.location": str(tmp_path / "keys")})
    assert set(both) == {SERVER.certificate, CA.identity.certificate}
    with pytest.raises(InvalidSslConfig):
        create_server_context(keys | {"ssl.keystore.password": "wrong"})
    if store_type == "JKS":
        handshake(keys, trust | {"ssl.truststore.password": None})
        with pytest.raises(InvalidSslConfig):
            create_server_context(keystore("keys"))


@pytest.mark.parametrize(
    "change",
    [
        {"ssl.keystore.key": None, "ssl.keystore.certificate.chain": None},
        {"ssl.keystore.certificate.chain": None},
        {"ssl.keystore.type": "JKS"},
        {"ssl.keystore.location": "also.pem"},
        {"ssl.keystore.password": PASSWORD},
        {"ssl.keystore.key": CA.issue_server().key_pem()},
        {"ssl.keystore.key": SERVER.key_pem(PASSWORD)},
        {"ssl.keystore.key": SERVER.key_pem("other"), "ssl.key.password": PASSWORD},
        {"ssl.keystore.key": SERVER.key_pem() * 2},
        {"ssl.keystore.key": PASSWORD},
        {"ssl.client.auth": "required"},
        {"ssl.client.auth": "requested"},
        {"ssl.truststore.location": "missing.jks"},
        {"ssl.truststore.location": __file__, "ssl.truststore.password": PASSWORD},
        {"ssl.truststore.location": __file__, "ssl.truststore.type": "PEM"},
        {"ssl.truststore.location": __file__, "ssl.truststore.type": "PKCS11"},
        {"ssl.engine.factory.class": "com.example.Factory"},
        {"ssl.provider": "BCJSSE"},
        {"security.providers": "com.example.Creator"},
        {"ssl.trustmanager.algorithm": "Spiffe"},
        {"ssl.keymanager.algorithm": "Spiffe"},
        {"ssl.enabled.protocols": "TLSv1,TLSv1.1"},
        {"ssl.cipher.suites": "ALL"},
        {"ssl.cipher.suites": "TLS_AES_256_GCM_SHA384", "ssl.enabled.protocols": "TLSv1.2"},
    ],
    ids=lambda change: "+".join(change),
)
def test_unusable_settings_are_rejected_in_one_line_without_secrets(change):
    with pytest.raises(InvalidSslConfig) as raised:
        create_server_context(inline(SERVER) | change)
    assert not any(text in str(raised.value) for text in ("\n", PASSWORD, "BEGIN"))


@pytest.mark.parametrize(
    ("settings", "version", "cipher"),
    [
        ({}, "TLSv1.3", "TLS_AES_256_GCM_SHA384"),
        ({"ssl.enabled.protocols": "TLSv1.1, TLSv1.2"}, "TLSv1.2", "ECDHE-ECDSA-AES128-GCM-SHA256"),
        ({"ssl.cipher.suites": ("TLS_AES_256_GCM_SHA384",)}, "TLSv1.3", "TLS_AES_256_GCM_SHA384"),
        ({"ssl.cipher.suites": "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA384"}, "TLSv1.2", "ECDHE-ECDSA-AES256-SHA384"),
        (
            {"ssl.cipher.suites": "TLS_AES_128_GCM_SHA256,TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"},
            "TLSv1.3",
            "TLS_AES_128_GCM_SHA256",
        ),
    ],
)
def test_versions_and_suites_follow_the_settings(settings, version, cipher):
    client = handshake(inline(SERVER) | settings)
    assert (client.version(), client.cipher()[0]) == (version, cipher)


@pytest.mark.parametrize(
    ("server_settings", "client_settings"),
    [
        ({"ssl.enabled.protocols": "TLSv1.3"}, {"ssl.protocol": "TLSv1.2"}),
        ({"ssl.cipher.suites": "TLS_AES_256_GCM_SHA384"}, {"ssl.enabled.protocols": "TLSv1.2"}),
        ({}, {"ssl.cipher.suites": "TLS_AES_128_GCM_SHA256"}),
    ],
)
def test_a_version_or_suite_that_is_not_enabled_is_never_used(server_settings, client_settings):
    with pytest.raises(ssl.SSLError):
        handshake(inline(SERVER) | server_settings, TRUST | client_settings)


def test_a_rejected_client_certificate_has_a_reason():
    expired = CA.issue_client(not_after=datetime.now(UTC) - timedelta(days=1))
    with pytest.raises(ssl.SSLCertVerificationError) as raised:
        handshake(inline(SERVER) | TRUST | {"ssl.client.auth": "requested"}, TRUST | inline(expired))
    assert "expired" in raised.value.verify_message


def test_a_client_verifies_the_server():
    expired = CA.issue_server(not_after=datetime.now(UTC) - timedelta(days=1))
    for identity, config, host in [(SERVER, TRUST, "other"), (SERVER, {}, "localhost"), (expired, TRUST, "localhost")]:
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(inline(identity), config, host)
    handshake(inline(SERVER), TRUST | {"ssl.endpoint.identification.algorithm": ""}, "other")


@pytest.mark.parametrize("trusted", [INTERMEDIATE.identity, SERVER], ids=["intermediate", "leaf"])
def test_a_truststore_need_not_contain_a_root(trusted):
    pem = trusted.certificate.public_bytes(serialization.Encoding.PEM).decode()
    handshake(inline(SERVER), TRUST | {"ssl.truststore.certificates": pem})
