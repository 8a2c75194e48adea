"""Security settings that the broker cannot honour are rejected, and config providers resolve the static config."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.config.describe import describe_broker
from odradek.config.errors import InvalidConfig
from odradek.config.keys import BROKER_KEYS
from odradek.config.keys.security import AUTHORIZER_KEYS, STANDARD_AUTHORIZER
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigResolver, ConfigSource
from odradek.config.validation import validate_broker_configs

AUTHORIZER = f"authorizer.class.name={STANDARD_AUTHORIZER}"
PROVIDERS = [
    "config.providers=file,dir,env",
    *(
        f"config.providers.{alias}.class=org.apache.kafka.common.config.provider.{name}ConfigProvider"
        for alias, name in (("file", "File"), ("dir", "Directory"), ("env", "EnvVar"))
    ),
]


@pytest.mark.parametrize("prefix", ["", "listener.name.plaintext."])
@pytest.mark.parametrize(
    "name",
    [
        "authorizer.class.name",
        "principal.builder.class",
        "security.providers",
        "create.topic.policy.class.name",
        "alter.config.policy.class.name",
        "client.quota.callback.class",
        "delegation.token.secret.key",
    ],
)
def test_unsupported_setting_is_rejected_unless_it_has_its_default(name: str, prefix: str) -> None:
    with pytest.raises(InvalidConfig, match=name):
        load_config(None, {}, [f"{prefix}{name}=com.example.Custom"])
    with pytest.raises(InvalidConfig, match=name):
        validate_broker_configs({prefix + name: "com.example.Custom"}, ConfigResolver({}), is_default=False)
    assert load_config(None, {}, [f"{prefix}{name}={BROKER_KEYS[name].default or ''}"]).warnings == ()


def test_file_provider_reads_values_as_java_does(tmp_path) -> None:
    (tmp_path / "secrets").write_text("a=\\ud83d\\ude00 \n")
    resolver = load_config(None, {}, [*PROVIDERS, f"broker.rack=[${{file:{tmp_path}/secrets:a}}]"]).resolver
    assert resolver.get("broker.rack") == "[\U0001f600 ]"


def test_authorizer_keys_are_described_as_unknown_keys() -> None:
    [entry] = describe_broker(load_config(None, {}, [AUTHORIZER, "super.users=User:a"]).resolver, AUTHORIZER_KEYS)
    assert (entry.name, entry.value, entry.is_sensitive, entry.type_code) == ("super.users", None, True, 0)
    assert entry.synonyms == (("super.users", None, ConfigSource.STATIC_BROKER),)


@pytest.mark.parametrize(
    ("host", "user", "warning_count"), [("0.0.0.0", "ANONYMOUS", 1), ("127.0.0.1", "ANONYMOUS", 0), ("0.0.0.0", "a", 0)]
)
def test_remote_anonymous_super_user_causes_a_warning(host: str, user: str, warning_count: int) -> None:
    listeners = [f"listeners=PLAINTEXT://{host}:9092", "advertised.listeners=PLAINTEXT://localhost:9092"]
    assert len(load_config(None, {}, [AUTHORIZER, f"super.users=User:{user}", *listeners]).warnings) == warning_count


@pytest.mark.parametrize(("users", "warning_count"), [("User:a, User:b", 1), ("User:CN=a,O=b;User:c", 0)])
def test_comma_between_super_users_causes_a_warning(users: str, warning_count: int) -> None:
    assert len(load_config(None, {}, [AUTHORIZER, f"super.users={users}"]).warnings) == warning_count


def resolve(directory: Path, text: str, *parameters: str) -> str:
    (directory / "secrets").write_text("a=from-file\nb=${env:NAME}\n")
    (directory / "password").write_text("from-directory\n")
    if "allowed/link" in text:
        (directory / "allowed").mkdir()
        (directory / "allowed" / "link").symlink_to(directory / "secrets")
    overrides = [*PROVIDERS, *(f"config.providers.{entry}" for entry in parameters), f"ssl.key.password={text}"]
    config = load_config(None, {"NAME": "from-env"}, [entry.replace("DIR", str(directory)) for entry in overrides])
    assert config.warnings == ()
    return config.resolver.get("ssl.key.password")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("${file:DIR/secrets:a}", "from-file"),
        ("${dir:DIR:password}", "from-directory"),
        ("<${env:NAME}|${file:DIR/secrets:a}>", "<from-env|from-file>"),
        ("${file:DIR/secrets:b}", "${env:NAME}"),
        ("${other:a:b}${NAME}", "${other:a:b}${NAME}"),
    ],
)
def test_providers_resolve_variables_once(tmp_path: Path, text: str, expected: str) -> None:
    assert resolve(tmp_path, text) == expected
    limits = ("file.param.allowed.paths=/x,DIR", "dir.param.allowed.paths=DIR", "env.param.allowlist.pattern=N.*")
    assert resolve(tmp_path, text, *limits) == expected


@pytest.mark.parametrize(
    ("text", "parameters"),
    [
        ("${file:DIR/secrets:missing}", []),
        ("${file:DIR/missing:a}", []),
        ("${dir:DIR:missing}", []),
        ("${dir:DIR:./password}", []),
        ("${env:MISSING}", []),
        ("${env:path:NAME}", []),
        ("${env:NAME}", ["env.param.allowlist.pattern=N"]),
        ("${file:DIR/allowed/../secrets:a}", ["file.param.allowed.paths=DIR/allowed"]),
        ("${file:DIR/secrets:a}", ["file.param.allowed.paths=DIR/secret"]),
        ("${file:DIR/allowed/link:a}", ["file.param.allowed.paths=DIR/allowed"]),
        ("${file:DIR/\0:a}", ["file.param.allowed.paths=DIR/allowed"]),
        ("${dir:DIR:password}", ["dir.param.allowed.paths=DIR/allowed"]),
    ],
)
def test_unresolved_variable_stops_startup(tmp_path: Path, text: str, parameters: list[str]) -> None:
    with pytest.raises(InvalidConfig, match=r"ssl\.key\.password"):
        resolve(tmp_path, text, *parameters)


@pytest.mark.parametrize("class_name", ["com.example.VaultProvider", ""])
def test_other_provider_stops_startup(tmp_path: Path, class_name: str) -> None:
    with pytest.raises(InvalidConfig, match=r"config\.providers\.env\.class"):
        resolve(tmp_path, "plain", f"env.class={class_name}")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("listener.name.plaintext.ssl.keystore.certificate.chain", "a${env:NAME}"),
        ("listener.name.plaintext.ssl.keystore.location", "${env:NAME}"),
        ("metric.reporters", "${env:NAME}"),
        ("unknown", "${env:NAME}"),
    ],
)
def test_dynamic_config_cannot_contain_a_variable_that_could_be_revealed(name: str, text: str) -> None:
    resolver = load_config(None, {"NAME": "secret"}, PROVIDERS).resolver
    with pytest.raises(InvalidConfig, match="variable"):
        validate_broker_configs({name: text}, resolver, is_default=False)
    assert validate_broker_configs({name: "a:${b}:c}"}, resolver, is_default=False) == {name: "a:${b}:c}"}


TLS_LISTENER = ["listeners=SASL_SSL://127.0.0.1:9092"]
CLIENT_AUTH = "listener.name.sasl_ssl.ssl.client.auth=required"


@pytest.mark.parametrize(
    ("name", "intended"),
    [
        ("authoriser.class.name", AUTHORIZER),
        ("authorizer.class", AUTHORIZER),
        ("any.vendor.prefix.authorizer.class.name", AUTHORIZER),
        ("any.vendor.prefix.ssl.client.auth", CLIENT_AUTH),
        ("Authorizer.Class.Name", AUTHORIZER),
        ("\ufeffauthorizer.class.name", AUTHORIZER),
        ("KAFKA_AUTHORIZER_CLASS_NAME", AUTHORIZER),
        ("listener.name.sasl_ssl.authorizer.class.name", AUTHORIZER),
        ("vendor.odradek.http.ssl.enabled", "odradek.http.ssl.enable=true"),
        ("ssl.clientauth", CLIENT_AUTH),
        ("listener.name.SASL_SSL.ssl.client.auth", CLIENT_AUTH),
        ("listener.name.sasl.ssl.ssl.client.auth", CLIENT_AUTH),  # KAFKA_LISTENER_NAME_SASL_SSL_SSL_CLIENT_AUTH
        ("listener.name.sasl_ssl.plain.ssl.client.auth", CLIENT_AUTH),
        ("listener.name.other.ssl.client.auth", CLIENT_AUTH),
        ("listeners.name.sasl_ssl.ssl.client.auth", CLIENT_AUTH),
    ],
)
def test_ignored_key_that_would_enable_a_protection_stops_startup(name: str, intended: str) -> None:
    key, _, value = intended.partition("=")
    with pytest.raises(InvalidConfig, match=f"set {key}"):
        load_config(None, {}, [*TLS_LISTENER, f"{name}={value}"])
    load_config(None, {}, [*TLS_LISTENER, f"{name}={value}", intended])


@pytest.mark.parametrize(
    "setting",
    [
        "confluent.metadata.server.ssl.client.auth=required",
        "zookeeper.ssl.client.enable=true",
        "listener.name.other.ssl.client.auth=none",
        "listener.name.SASL_SSL.ssl.truststore.location=/truststore",
    ],
)
def test_other_ignored_key_causes_a_warning(setting: str) -> None:
    assert len(load_config(None, {}, [*TLS_LISTENER, setting]).warnings) == 1


@pytest.mark.parametrize(
    ("variables", "key", "value"),
    [
        ({}, "listeners", ("SASL_SSL://127.0.0.1:9092",)),
        ({}, "ssl.client.auth", "required"),
        ({"KAFKA_TLS_CLIENT_AUTH": "none"}, "ssl.client.auth", "none"),
        ({"KAFKA_CFG_LISTENER_NAME_SASL_SSL_SSL_CLIENT_AUTH": "requested"}, "ssl.client.auth", "requested"),
    ],
)
def test_bitnami_variables_are_applied(variables: dict[str, str], key: str, value: object) -> None:
    loaded = load_config(None, {"KAFKA_CFG_LISTENERS": "SASL_SSL://127.0.0.1:9092", **variables}, [])
    assert (loaded.resolver.get_for_listener(key, "SASL_SSL"), loaded.warnings) == (value, ())


@pytest.mark.parametrize(
    ("protocol", "variable", "value"),
    [
        ("PLAINTEXT", "KAFKA_CFG_LISTENERS", "SASL_PLAINTEXT://:9092"),  # conflicts with KAFKA_LISTENERS
        ("PLAINTEXT", "KAFKA_SERVER_LISTENERS", "SASL_PLAINTEXT://:9092"),
        ("PLAINTEXT", "KAFKA_CONF_LISTENER_SECURITY_PROTOCOL_MAP", "PLAINTEXT:SSL"),
        ("SASL_PLAINTEXT", "KAFKA_CLIENT_PASSWORDS", "secret"),
        ("SSL", "KAFKA_CERTIFICATE_PASSWORD", "secret"),
        ("SSL", "KAFKA_TLS_CLIENT_AUTH_FILE", "/run/client-auth"),
    ],
)
def test_unapplied_security_variable_stops_startup(protocol: str, variable: str, value: str) -> None:
    with pytest.raises(InvalidConfig, match=variable) as raised:
        load_config(None, {"KAFKA_LISTENERS": f"{protocol}://127.0.0.1:9092", variable: value}, [])
    assert value not in str(raised.value)
