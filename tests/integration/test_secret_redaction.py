"""Secrets in the config never appear in logs, errors, DescribeConfigs, `odradek config`, metrics or consoles."""

from __future__ import annotations

import hashlib

import pytest

from odradek.config.keys import BROKER_KEYS
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.testing.certificates import CertificateAuthority
from tests.support.brokers.process import BrokerFactory, BrokerProcess, BrokerStartupError
from tests.support.clients import cli, sasl
from tests.support.clients.admin import BROKER, SET, incremental_alter_configs
from tests.support.clients.http_client import basic, http_get
from tests.support.runner.ports import free_port

MARK = "Pl4nted"
"""Every secret contains this, except for private keys."""
ADMIN_PASSWORD, KEY_PASSWORD = f"{MARK}-admin", f"{MARK}-key"
JAAS_KEY = "listener.name.plaintext.plain.sasl.jaas.config"
PLAIN_MODULE = sasl.PLAIN_LOGIN_MODULE
SENSITIVE_KEYS = [name for name, key in BROKER_KEYS.items() if key.is_sensitive]
UNSUPPORTED_KEY = "delegation.token.secret.key"

AUTHORITY = CertificateAuthority()
SERVER = AUTHORITY.issue_server()
KEY_PEM = SERVER.key_pem(KEY_PASSWORD)


def assert_no_secret(text: str) -> None:
    assert text
    for secret in (MARK, *KEY_PEM.splitlines()[1:3], *SERVER.key_pem().splitlines()[1:3]):
        assert not [line for line in text.splitlines() if secret.lower() in line.lower()]


def one_line(pem: str) -> str:
    return pem.replace("\n", "\\n")


def create_broker(broker_factory: BrokerFactory) -> BrokerProcess:
    """Return a broker that gets secrets from its properties file, a config provider, the environment and --override."""
    broker = broker_factory(start=False)
    broker.properties |= sasl.sasl_properties(
        {"admin": ADMIN_PASSWORD, "provided": "${env:PASSWORD}"}, "PLAIN,SCRAM-SHA-256"
    )
    broker.properties |= {f"listener.name.unused.{name}": MARK for name in SENSITIVE_KEYS if name != UNSUPPORTED_KEY}
    broker.properties |= {
        "listeners": f"PLAINTEXT://{broker.bootstrap},SSL://{broker.host}:{free_port()}",
        "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,SSL:SSL",
        "listener.name.plaintext.scram-sha-256.sasl.jaas.config": (
            f'org.apache.kafka.common.security.scram.ScramLoginModule required username="u" password="{MARK}";'
        ),
        "authorizer.class.name": STANDARD_AUTHORIZER,
        "super.users": "User:admin",
        "odradek.logger.levels": "root=DEBUG",
        "config.providers": "env",
        "config.providers.env.class": "org.apache.kafka.common.config.provider.EnvVarConfigProvider",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.key": one_line(KEY_PEM),
        "ssl.keystore.certificate.chain": one_line(SERVER.certificate_pem),
        "ssl.keystore.pasword": f"{MARK}-misspelt",
    }
    broker.environment |= {"PASSWORD": f"{MARK}-provided", "KAFKA_SSL_KEY_PASSWORD": KEY_PASSWORD}
    broker.arguments = ("--override", f"sasl.oauthbearer.client.credentials.client.secret={MARK}-override")
    return broker


def print_config(broker: BrokerProcess, monkeypatch: pytest.MonkeyPatch) -> str:
    broker.prepare()
    for name, value in broker.environment.items():
        monkeypatch.setenv(name, value)
    return cli.run_unchecked("config", str(broker.properties_path), *broker.arguments).text


def get_page(broker: BrokerProcess, path: str, password: str) -> tuple[int, str]:
    return http_get(broker.http_port, path, basic("admin", password))[:2]


def test_running_broker_reveals_no_secret(broker_factory: BrokerFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    broker = create_broker(broker_factory)
    broker.start()
    address, outputs = (broker.host, broker.port), [print_config(broker, monkeypatch)]
    assert "ssl.key.password=" in outputs[0]
    with sasl.connect(address, "admin", ADMIN_PASSWORD) as admin:
        salted = hashlib.pbkdf2_hmac("sha256", f"{MARK}-scram".encode(), b"salt", 4096)
        credential = {"name": "scram", "mechanism": 1, "iterations": 4096, "salt": b"salt", "salted_password": salted}
        assert admin.request("alter_user_scram_credentials", 0, upsertions=[credential]).results[0].error_code == 0
        accepted = {"listener.name.unused.ssl.keystore.password": f"{MARK}-dynamic", "unknown.password": MARK}
        rejected = {
            "listener.name.ssl.ssl.key.password": f"{MARK}-wrong",
            "listener.name.ssl.ssl.keystore.key": f"-----BEGIN PRIVATE KEY-----\n{MARK}\n-----END PRIVATE KEY-----",
            "listener.name.ssl.ssl.truststore.password": f"{MARK}${{env:PASSWORD}}",
            f"listener.name.ssl.{UNSUPPORTED_KEY}": MARK,
            "ssl.key.password": MARK,
            JAAS_KEY: f"{PLAIN_MODULE} required user_a={MARK} {MARK};",
        }
        for name, value in (accepted | rejected).items():
            result = incremental_alter_configs(admin, "1", [(name, SET, value)], resource_type=BROKER)
            assert (result.error_code == 0) == (name in accepted), name
            outputs.append(str(result))
        resources = [{"resource_type": BROKER, "resource_name": name} for name in ("1", "")]
        described = admin.request("describe_configs", 4, resources=resources, include_synonyms=True)
        assert {*accepted, JAAS_KEY} <= {row.name for row in described.results[0].configs}
        outputs.append(str(described))
    for user, mechanism in (("provided", "PLAIN"), ("scram", "SCRAM-SHA-256")):
        sasl.connect(address, user, f"{MARK}-{user}", mechanism).close()
        with pytest.raises(sasl.LoginFailed) as failure:
            sasl.connect(address, user, f"{MARK}-wrong", mechanism)
        outputs.append(str(failure.value))
    for path in ("/", "/broker", "/status.json", "/topics", "/groups", "/metrics"):
        status, page = get_page(broker, path, ADMIN_PASSWORD)
        assert status == 200, path
        outputs.append(page)
    status, page = get_page(broker, "/", f"{MARK}-wrong")
    assert status == 401
    broker.restart()  # reads the stored dynamic configs
    broker.stop()
    log = broker.log_text(all_runs=True)
    assert "DEBUG" in log and "login failed" in log
    assert_no_secret("\n".join([*outputs, page, log]))


INVALID_SETTINGS = {
    "wrong key password": {"listener.name.ssl.ssl.key.password": f"{MARK}-wrong"},
    "malformed key": {"ssl.keystore.key": one_line(KEY_PEM.replace("END", MARK))},
    "key without line continuations": {"ssl.keystore.key": KEY_PEM},
    "malformed certificates": {
        "ssl.client.auth": "required",
        "ssl.truststore.type": "PEM",
        "ssl.truststore.certificates": MARK,
    },
    "unterminated JAAS string": {JAAS_KEY: f'{PLAIN_MODULE} required user_admin="{MARK};'},
    "JAAS option without a value": {JAAS_KEY: f"{PLAIN_MODULE} required user_admin=a {MARK};"},
    "JAAS without a flag": {JAAS_KEY: f"{PLAIN_MODULE} {MARK};"},
    "JAAS without a module": {JAAS_KEY: f"{MARK} required;"},
    "JAAS without line continuations": {JAAS_KEY: f'{PLAIN_MODULE} required\nuser_admin="{MARK}";'},
    "unresolved variable": {JAAS_KEY: f'{PLAIN_MODULE} required user_a="{MARK}" user_b="${{env:MISSING}}";'},
    "unsupported setting": {UNSUPPORTED_KEY: MARK},
}


@pytest.mark.parametrize("case", INVALID_SETTINGS)
def test_startup_error_reveals_no_secret(
    broker_factory: BrokerFactory, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    broker = create_broker(broker_factory)
    broker.properties |= INVALID_SETTINGS[case]
    with pytest.raises(BrokerStartupError, match="exited with status"):
        broker.start()
    assert_no_secret(broker.log_text() + print_config(broker, monkeypatch))


def test_malformed_override_is_not_echoed() -> None:
    result = cli.run_unchecked("config", "--override", f"ssl.key.password:{MARK}")
    assert result.code != 0
    assert_no_secret(result.text)
