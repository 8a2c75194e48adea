"""An installation without extras: what works, and the one-line error of everything else."""

from __future__ import annotations

import html
import re
import shlex
import subprocess
import sys
import tomllib
import venv
from contextlib import closing
from importlib.metadata import distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from odradek._extras import EXTRAS
from odradek.protocol.errors import ErrorCode
from odradek.testing.certificates import CertificateAuthority
from tests.support.brokers.process import ROOT, BrokerProcess
from tests.support.clients.raw_client import eventually

CLUSTER = "--override odradek.cluster.postgres.url=postgresql://127.0.0.1:1/db --override odradek.object.store.url="
TIERED = "--override remote.log.storage.system.enable=true --override odradek.object.store.url="
TLS = "--override listeners=SSL://127.0.0.1:0"
OAUTH = (
    "--override listeners=SASL_PLAINTEXT://127.0.0.1:0 --override sasl.enabled.mechanisms=OAUTHBEARER"
    " --override listener.name.sasl_plaintext.oauthbearer.sasl.jaas.config="
    "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule\trequired;"
)
TRUSTSTORE = "security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.certificates=unread\n"


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The interpreter of an environment that has links to the checkout, pip and the base dependencies only."""
    root = tmp_path_factory.mktemp("base")
    venv.create(root, symlinks=True)
    (site_packages,) = root.glob("lib/*/site-packages")
    (site_packages / "odradek.pth").write_text(str(ROOT / "src"))
    requirements = ["pip", *tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]]
    for requirement in map(Requirement, requirements):
        if requirement.marker is None or requirement.marker.evaluate():
            installed = distribution(requirement.name)
            requirements += installed.requires or ()
            for name in {path.parts[0] for path in installed.files or ()}:
                if not (site_packages / name).exists():
                    (site_packages / name).symlink_to(str(installed.locate_file(name)))
    return str(root / "bin/python")


class BaseBroker(BrokerProcess):
    python: str | None = None
    """None selects the environment of the tests, which has all extras."""

    def command(self) -> list[str]:
        default, *arguments = super().command()
        return [self.python or default, *arguments]


def run_command(python: str, directory: Path, arguments: str) -> subprocess.CompletedProcess[str]:
    command = [python, "-m", "odradek", *arguments.split(" ")]
    return subprocess.run(command, cwd=directory, input="record\n", capture_output=True, text=True, timeout=120)


def install_command(python: str, extras: str) -> str:
    requirements = {line for extra in extras.split(",") for line in EXTRAS[extra].values()}
    return shlex.join([python, "-m", "pip", "install", *sorted(requirements)])


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize(
    ("arguments", "extras"),
    [
        (f"serve {TLS}", "security"),
        (f"serve {TLS} {CLUSTER}s3://bucket", "cluster,security,tiered"),
        (f"serve {CLUSTER}", "cluster"),
        ("serve --override odradek.http.ssl.enable=true", "security"),
        (f"serve {TIERED}gs://bucket", "tiered"),
        (f"serve {OAUTH}", "security"),
        ("serve --override odradek.schema.registry.listener=127.0.0.1:0", "schemas"),
        ("config --override odradek.schema.registry.url=http://127.0.0.1:1", "schemas"),
        *(
            (f"cluster {action} {CLUSTER}file:///absent", "cluster")
            for action in ("import", "export", "activate", "verify", "repair", "snapshots", "restore")
        ),
        (f"restore {TIERED}s3://bucket", "tiered"),
        ("topics --list --command-config client.properties", "security"),
        ("mirrors --create --mirror m --topics .* --source-config client.properties", "security"),
    ],
)
def test_command_fails_with_one_line(python: str, tmp_path: Path, arguments: str, extras: str) -> None:
    (tmp_path / "client.properties").write_text(TRUSTSTORE)
    result = run_command(python, tmp_path, arguments)
    errors = [line for line in result.stderr.splitlines() if not line.startswith("odradek: warning")]
    assert result.returncode and len(errors) == 1 and install_command(python, extras) in errors[0], result.stderr
    assert "Traceback" not in result.stdout


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize(
    ("arguments", "extras"),
    [
        ("schema_registry=True", "schemas"),
        ("secure=True", "security"),
        ("schema_registry=True, in_process=True", "schemas"),
    ],
)
def test_embedded_broker_names_the_extra(python: str, arguments: str, extras: str) -> None:
    code = f"from odradek.testing import EmbeddedBroker; EmbeddedBroker({arguments}).start()"
    result = subprocess.run([python, "-c", code], capture_output=True, text=True, timeout=120)
    assert install_command(python, extras) in result.stderr.splitlines()[-1], result.stderr


def test_every_command_can_be_imported(python: str) -> None:
    code = "from odradek.broker.tools.cli import COMMANDS; [__import__(each.module) for each in COMMANDS.values()]"
    subprocess.run([python, "-c", code], check=True)


def test_clients_cannot_cause_an_import_error(python: str, tmp_path: Path) -> None:
    def run(arguments: str) -> subprocess.CompletedProcess[str]:
        return run_command(python, tmp_path, f"{arguments} --bootstrap-server {broker.bootstrap}")

    subscription = "configs --alter --entity-type client-metrics --entity-name all"
    tiered = {"remote.log.storage.system.enable": "true", "odradek.object.store.url": (tmp_path / "store").as_uri()}
    with closing(BaseBroker(tmp_path, tiered)) as broker:
        broker.start()
        run(f"{subscription} --add-config metrics=*").check_returncode()
        broker.python = python
        broker.restart()

        # The existing subscription is ignored, and can only be deleted.
        with broker.connect() as client:
            response = client.request("get_telemetry_subscriptions", 0, client_instance_id=bytes(16))
            assert response.requested_metrics == []
            ids = {"client_instance_id": response.client_instance_id, "subscription_id": response.subscription_id}
            push = client.request("push_telemetry", 0, **ids, terminating=False, compression_type=0, metrics=b"\n\0")
            assert push.error_code == ErrorCode.INVALID_RECORD
        eventually(lambda: install_command(python, "telemetry") in broker.log_text(), what="the broker warns")
        assert install_command(python, "telemetry") in run(f"{subscription} --add-config interval.ms=1000").stderr
        run(f"{subscription} --delete-config metrics").check_returncode()

        # The tool has all extras, so it is the broker that cannot read the mirror's truststore.
        (tmp_path / "ca.pem").write_text(CertificateAuthority().certificate_pem)
        source = TRUSTSTORE.replace("certificates=unread", "location=ca.pem") + "bootstrap.servers=127.0.0.1:1"
        (tmp_path / "source").write_text(source)
        mirror = f"mirrors --bootstrap-server {broker.bootstrap} --create --mirror m --source-config source --topics .*"
        result = run_command(sys.executable, tmp_path, mirror)
        assert result.returncode and install_command(python, "security") in result.stdout + result.stderr

        run("produce --topic events").check_returncode()
        assert run("consume --include ev.* --group g --from-beginning --max-messages 1").stdout == "record\n"
        pages = {"/": "/"}  # one link for each path
        pending = ["/"]
        while pending:
            for link in re.findall(r'href="(/[^"#]*)', broker.http_get(pending.pop())):
                if (path := link.partition("?")[0]) not in pages and "__" not in link:
                    pages[path] = link
                    pending.append(html.unescape(link))
        assert "/metrics" in pages and any("events" in link for link in pages.values())
        assert broker.stop() == 0 and broker.logged_errors() == []
