"""`users grant` and `revoke` have their effect or change nothing, and ACLs that match nothing do not go unnoticed."""

from __future__ import annotations

import base64
import json
import shlex
import ssl
from pathlib import Path
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import pytest
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaError, TopicPartition, admin

from odradek.broker.tools.cli.client_options import read_property_file
from tests.integration.installation.conftest import Server
from tests.integration.installation.test_users import list_acls, read_librdkafka_file
from tests.support.checkers.guides import Terminal
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually

pytestmark = pytest.mark.single_node("starts its own broker")

RIGHTS = ("--produce *", "--consume *", "--group *", "--transactional-id *", "--monitor")
PREFIXED = "--resource-pattern-type prefixed"


def run(server: Server, *commands: str) -> str:
    results = [server.run(*shlex.split(command)) for command in commands]
    assert not any(result.code for result in results), results
    return "".join(result.text for result in results)


def expect_refusal(server: Server, command: str) -> str:
    before = run(server, "acls list --json")
    result = server.run(*shlex.split(command))
    assert result.code == 1 and run(server, "acls list --json") == before
    return result.err


def get_url(server: Server) -> str:
    return read_property_file(str(server.directory / "admin.properties"))["odradek.url"]


def list_topics(user: str) -> set[str]:
    return set(admin.AdminClient(read_librdkafka_file(user)).list_topics(timeout=60).topics)


def test_revoking_a_right_leaves_exactly_the_other_one(server: Server) -> None:
    run(server, "users create sharer")
    for kept in RIGHTS:
        run(server, f"users grant sharer {kept}")
        expected = list_acls(server, "sharer")
        for other in set(RIGHTS) - {kept}:
            run(server, f"users grant sharer {other}")
            assert list_acls(server, "sharer") > expected
            run(server, f"users revoke sharer {other}")
            assert list_acls(server, "sharer") == expected, (kept, other)
        run(server, f"users revoke sharer {kept}")
        assert not list_acls(server, "sharer")


def test_a_change_that_would_have_no_effect_is_refused(server: Server) -> None:
    run(
        server,
        "users create wide --consume a.* --consume a.b --consume public --consume all --produce a.b",
        "users grant admin --consume a.b",
        "acls add --allow-principal User:* --operation Read --topic public",
        "acls add --allow-principal User:wide --allow-host 192.0.2.1 --operation All --topic all",
        f"acls add --deny-principal User:* --operation All --topic secret.* {PREFIXED}",
    )
    for command, reason in (
        ("revoke wide --consume a.b", "topic a.*"),
        ("revoke wide --consume a.c", "topic a.*"),
        ("revoke wide --consume a.b*", "topic a.*"),
        ("revoke wide --consume public", "User:*"),
        ("revoke wide --consume all", "192.0.2.1"),
        ("revoke wide --produce a.b --produce typo", "typo"),
        ("revoke wide --consume *", "topic *"),
        ("revoke wide --monitor", "DescribeConfigs"),
        ("grant wide --consume new --consume secret.eu", "secret.*"),
        ("create blocked --produce secret.eu*", "secret.*"),
        ("grant wide --consume a.*.eu", "a.*.eu"),
        ("grant missing --consume a", "missing"),
        ("revoke missing --consume a", "missing"),
        ("grant * --consume a", "*"),
        ("grant wide", "--consume"),
    ):
        assert reason in expect_refusal(server, f"users {command}"), command
    assert "\x1b" not in expect_refusal(server, "users revoke wide --group a\x1b[2J")
    narrowed = server.run("users", "revoke", "wide", "--consume", "a.*")
    assert not narrowed.code and "topic a.b: Read" in narrowed.err
    assert "super.users" in run(server, "users revoke admin --consume a.b")
    assert "warning" not in run(server, "users grant wide --consume lone", "users revoke wide --consume lone")
    run(server, f"acls remove --force --topic secret.* {PREFIXED}")


def test_revoking_the_last_acl_warns_if_that_can_open_a_topic(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path)
    terminal.install()
    with terminal.serving("odradek serve server.properties --override allow.everyone.if.no.acl.found=true") as log:
        server = Server(tmp_path, log)
        run(server, "users create a --consume t", "users create b --consume t")
        assert "allow.everyone" not in run(server, "users revoke a --consume t")
        assert "allow.everyone" in run(server, "users revoke b --consume t")


def test_a_denial_that_looks_like_a_prefix_is_refused_with_the_right_spelling(server: Server) -> None:
    """DAY-04."""
    run(server, "topics create payroll.eu", "users create analyst --consume *")
    deny = "--deny-principal User:analyst --operation All"
    for option in ("--topic", "--group", "--transactional-id"):
        assert f"{option} 'payroll.*' {PREFIXED}" in expect_refusal(server, f"acls add {deny} {option} payroll.*")
    for names in ("--topic a,b", "--topic *.eu", "--group *-prod", "--topic *", "--topic 'a b*'"):
        expect_refusal(server, f"acls add {deny} --topic fine {names} {PREFIXED}")
    expect_refusal(server, f"acls add {deny} --topic payroll.* --resource-pattern-type literal")
    assert "payroll.eu" in list_topics("analyst")
    run(server, f"acls add {deny} --topic payroll.* {PREFIXED}")
    assert "payroll.eu" not in list_topics("analyst")
    assert "User:analyst" in run(server, "acls list --topic payroll.*")
    assert PREFIXED in expect_refusal(server, f"acls remove --force {deny} --topic payroll.*")
    run(server, f"acls remove --force {deny} --topic payroll.* {PREFIXED}")
    assert "payroll.eu" in list_topics("analyst")
    run(server, "acls add --allow-principal User:analyst --operation Read --group a* --resource-pattern-type literal")
    assert "READ GROUP LITERAL a*" in list_acls(server, "analyst")


@pytest.mark.parametrize(("kind", "pattern_type"), [("topic", "literal"), ("topic", "prefixed"), ("group", "literal")])
def test_an_existing_mistake_is_flagged_and_can_be_removed(server: Server, kind: str, pattern_type: str) -> None:
    """DAY-04. The wire API accepts the ACL, as Kafka's does."""
    run(server, f"users create {(user := f'{kind}-{pattern_type}')} --monitor")
    run(server, f"acls add --allow-principal User:{user} --operation Alter --cluster")
    config = read_librdkafka_file(user)
    client = admin.AdminClient(config)
    [future] = client.create_acls(
        [admin.AclBinding(kind, "hr.*", pattern_type, "User:old", "*", "all", "deny")]
    ).values()
    future.result(60)

    def is_reported() -> bool:
        return any("hr.*" in check["detail"] for check in json.loads(server.run("status", "--json").out)["checks"])

    eventually(is_reported, timeout_s=60)
    assert "warning" in next(line for line in run(server, "users list").splitlines() if "hr.*" in line)
    assert "hr.*" in server.run("acls", "list").err
    login = base64.b64encode(f"{user}:{config['sasl.password']}".encode()).decode()
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=f"{user}.ca.pem")))
    with opener.open(
        Request(f"{get_url(server)}/acls?q=User:old", headers={"Authorization": f"Basic {login}"})
    ) as page:
        assert b"badge warning" in page.read().partition(b"hr.*")[2]
    run(server, f"acls add --deny-principal User:old --deny-principal User:other --{kind} hr.* {PREFIXED}")
    run(server, f"acls remove --force --deny-principal User:other --{kind} hr.* {PREFIXED}")
    assert "User:other" not in run(server, "acls list"), "the mistake of another principal has no effect on a removal"
    run(server, f"acls remove --force --{kind} hr.* {PREFIXED * (pattern_type == 'prefixed')}")
    listing = run(server, "acls list")
    assert "hr.*" not in listing and "name=hr.," in listing, "the corrected denial remains"
    run(server, f"acls remove --force --{kind} hr.* {PREFIXED}")


def test_a_denial_that_matches_no_client_is_refused_and_flagged(server: Server) -> None:
    hosts = ("10.0.*", "10.0.0.999", "db", "::1")
    for client in ("User:u*", "User:a,User:b", "user:a", "'User: a'", *(f"User:a --deny-host {h}" for h in hosts)):
        expect_refusal(server, f"acls add --topic t --deny-principal {client}")
    for client in ("User:CN=*.example.org,O=a", "User:a --deny-host ::1/128 --deny-host 0:0:0:0:0:0:0:1"):
        run(server, f"acls add --topic t --deny-principal {client}")
    run(server, "users create setter --consume common/money.proto", "acls add --allow-principal User:setter --cluster")
    assert "warning" not in run(server, "acls list --topic t", "acls list --topic common/money.proto")
    client = admin.AdminClient(read_librdkafka_file("setter"))
    [future] = client.create_acls([admin.AclBinding("topic", "t", "literal", "User:u*", "*", "all", "deny")]).values()
    future.result(60)
    eventually(lambda: "User:u*" in server.run("status", "--json").out, timeout_s=60)
    assert all("matches no user" in run(server, command) for command in ("acls list", "users list"))
    run(server, "acls remove --force --topic t")


def test_a_denial_for_an_unknown_user_causes_a_warning(server: Server) -> None:
    for user in ("amdin", "admin", "*", "ANONYMOUS"):
        output = run(server, f"acls add --topic typo --deny-principal User:{user}")
        assert ("warning" in output) == (user == "amdin")
    run(server, "acls remove --force --topic typo")


def test_a_monitor_reads_lag_and_cannot_disturb_a_group(server: Server) -> None:
    """DAY-08. These are the calls of UIs and lag exporters."""
    run(server, "topics create watched --partitions 1", "users create ui --monitor --consume *")
    run(server, "groups reset-offsets app --topic watched --to-earliest --execute")
    config = read_librdkafka_file("ui")
    client = admin.AdminClient(config)
    assert "app" in [group.group_id for group in client.list_consumer_groups().result(60).valid]
    assert client.describe_consumer_groups(["app"])["app"].result(60).group_id == "app"
    offsets = client.list_consumer_group_offsets([ConsumerGroupTopicPartitions("app")])["app"].result(60)
    assert offsets.topic_partitions == [TopicPartition("watched", 0, 0)]
    assert "watched-0" in cli.run("log-dirs", "describe", "--command-config", "ui.properties")
    assert "durable" in cli.run_unchecked("status", "--command-config", "ui.properties", "--url", get_url(server)).out
    consumer = Consumer(config | {"group.id": "app"})
    consumer.subscribe(["watched"])
    assert consumer.poll(60).error().code() == KafkaError.GROUP_AUTHORIZATION_FAILED
    consumer.close()
    reset = ("groups", "reset-offsets", "app", "--topic", "watched", "--to-latest", "--execute")
    assert cli.run_unchecked(*reset, "--command-config", "ui.properties").code
