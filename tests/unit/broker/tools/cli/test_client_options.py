"""Warnings about client properties that would silently weaken a connection."""

from argparse import Namespace
from pathlib import Path
from unittest.mock import patch

import pytest

from odradek.broker.security.jaas import PLAIN_LOGIN_MODULE
from odradek.broker.tools.cli.client_options import open_client
from odradek.broker.tools.cli.errors import CommandError


@pytest.mark.parametrize(
    ("lines", "named_keys"),
    [
        ("security.protocl=SSL", ["security.protocl", "security.protocol"]),
        ("securty.protocol=SSL", ["securty.protocol", "security.protocol"]),
        ("SECURITY_PROTOCOL=SSL", ["SECURITY_PROTOCOL", "security.protocol"]),
        ("protocol=SSL ssl.key.password=hunter2", ["security.protocol"]),
        ("security.protocol=PLAINTEXT sasl.password=hunter2", ["sasl.password"]),
        ("security.protocol=PLAINTEXT sasl.mechanism=PLAIN sasl.login.refresh.window.factor=0.9", []),
        ("security.protocol=PLAINTEXT ssl.keystore.passwordhunter2==", ["ssl.keystore.password"]),
        ("security.protocol=PLAINTEXT ssl.keystor.passwordhunter2", ["without a value"]),
        ("tls.enabled=true pass=hunter2", ["tls.enabled", "pass", "security.protocol"]),
        ("client.id=a linger.ms=5 session.timeout.ms=9 group.protocol=classic hunter2", []),
    ],
)
def test_ineffective_security_properties_are_reported_without_values(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], lines: str, named_keys: list[str]
) -> None:
    path = tmp_path / "client.properties"
    path.write_text(lines.replace(" ", "\n"))
    with open_client(Namespace(bootstrap_server="127.0.0.1:1", command_config=str(path), command_property=[])):
        output, errors = capsys.readouterr()
    assert not output and "hunter2" not in errors
    for key, warning in zip(named_keys, errors.splitlines(), strict=True):
        assert key in warning


def test_login_with_librdkafka_properties(capsys: pytest.CaptureFixture[str]) -> None:
    password = 'a\\n" é;'
    entries = ["security.protocol=sasl_plaintext", "sasl.mechanisms=SCRAM-SHA-256"]
    entries += ["sasl.username=ann", f"sasl.password={password}"]
    options = Namespace(bootstrap_server="127.0.0.1:1", command_config=None, command_property=entries)
    with patch("odradek.broker.client.security.password_login") as login, open_client(options):
        login.assert_called_once_with("SCRAM-SHA-256", "ann", password)
    assert not capsys.readouterr().err


def test_login_with_the_jaas_file_in_kafka_opts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def find_user(*entries: str) -> str:
        properties = ["security.protocol=SASL_PLAINTEXT", "sasl.mechanism=PLAIN", *entries]
        options = Namespace(bootstrap_server="127.0.0.1:1", command_config=None, command_property=properties)
        with patch("odradek.broker.client.security.password_login") as login, open_client(options):
            return login.call_args.args[1]

    path, section = tmp_path / "jaas.conf", f"{{ {PLAIN_LOGIN_MODULE} required username=ann password=secret; }};"
    monkeypatch.setenv("KAFKA_OPTS", f"-Xss1m -Djava.security.auth.login.config={path}")
    with pytest.raises(CommandError, match=path.name):
        find_user()
    path.write_text(f"KafkaServer {section}")
    with pytest.raises(CommandError, match="KafkaClient"):
        find_user()
    path.write_text(f"KafkaClient {section}")
    assert find_user() == "ann"
    assert find_user("sasl.username=bob", "sasl.password=secret") == "bob"
