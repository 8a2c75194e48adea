"""The backup guide's recipe for a deleted topic works as pasted, on a secured installation that keeps running."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.support.checkers.guides import Terminal, code_blocks
from tests.support.clients.raw_client import eventually

pytestmark = [pytest.mark.full, pytest.mark.external, pytest.mark.single_node("starts its own brokers")]

SERVE = "odradek serve server.properties"
FREQUENT_RETENTION = "--override log.initial.task.delay.ms=0 --override log.retention.check.interval.ms=100"
ADMIN = "export ODRADEK_COMMAND_CONFIG=admin.properties ODRADEK_URL=https://127.0.0.1:9404"
READ_ORDERS = "odradek consume orders --exit-at-end --json | sort"
CONSUME_PAYMENTS = f"{ADMIN}; echo $$ > consumer.pid; exec odradek consume payments --group billing --from-beginning"
DESCRIBE_STATE = "odradek groups --describe --group billing --state"
PREPARE = """
odradek users create shop --produce orders --consume orders --consume payments --group billing
odradek topics create orders --partitions 2 --config max.message.bytes=123456 --config retention.ms=-1
odradek produce orders --json < orders.json
odradek configs alter --topic orders --delete-config retention.ms
odradek delete-records --offset-json-file deletion.json
odradek groups --reset-offsets --group billing --topic orders --to-offset 7 --execute
odradek groups --reset-offsets --group audit --topic orders --to-offset 9 --execute
echo payment | odradek produce payments
odradek mirrors --create --mirror other --source-config other.properties --topics absent
odradek backup create backups/odradek.tar
"""


def test_recover_one_deleted_topic(tmp_path: Path) -> None:
    """The records have expired, a producer has created the topic again, and a group is active with another topic."""
    restore, serve_copy, check_copy = code_blocks("how-to/backup", heading="Test a backup")
    mirror, recopy, keep, promote, save_new, append_new = code_blocks("how-to/backup", heading="Recover one deleted")
    choose_backup = code_blocks("how-to/production", heading="Restore the backup")[0]
    variables = "\n".join(check_copy.splitlines()[:2])
    terminal = Terminal(tmp_path)
    terminal.install_and_log_in("odradek.schema.registry.listener=127.0.0.1:8081\n")
    records = [{"partition": index % 2, "timestamp": 1000 + index, "value": f"order-{index}"} for index in range(20)]
    terminal.save("orders.json", *(f"{json.dumps(record)}\n" for record in records))
    terminal.save("deletion.json", '{"version": 1, "partitions": [{"topic": "orders", "partition": 0, "offset": 3}]}')
    terminal.run("cp admin.properties other.properties")
    with terminal.serving(f"{SERVE} --override log.initial.task.delay.ms=3600000"):
        terminal.run(ADMIN, PREPARE)
        original = terminal.run(ADMIN, READ_ORDERS)
        assert len(original.splitlines()) == 17
        terminal.run(ADMIN, "odradek topics delete orders", r"printf 'new\377\n' | odradek produce orders")
        new_value = terminal.run(ADMIN, f"{READ_ORDERS} | grep -o '.value.*'")

    with terminal.serving(f"{SERVE} {FREQUENT_RETENTION}"):
        assert re.search(r"warning: .*orders", terminal.run("exec 2>&1", choose_backup, restore))
        with terminal.serving(f"{serve_copy.strip()} {FREQUENT_RETENTION}"):
            assert "orders:0:10\n" in terminal.run(check_copy)
            assert "already exists" in terminal.run(variables, mirror, status=1)
            assert "PAUSED" in terminal.run(variables, "odradek mirrors $copy --describe --mirror other")
            terminal.run(variables, save_new)
            with terminal.running(CONSUME_PAYMENTS) as output:
                eventually(lambda: "payment" in output.read_text(), timeout_s=60)
                assert "billing is active" in terminal.run(variables, mirror)
                terminal.run('kill "$(cat consumer.pid)"')
                eventually(lambda: "Empty" in terminal.run(ADMIN, DESCRIBE_STATE), timeout_s=60)
            terminal.run(ADMIN, "odradek groups --reset-offsets --group billing --topic orders --to-latest --execute")
            assert "billing" not in terminal.run(variables, recopy)
            terminal.run(variables, keep, promote)

        terminal.run(
            ADMIN,
            "odradek topics create expired --config retention.ms=-1",
            "odradek produce expired --json --partition 0 < orders.json",
            "odradek configs alter --topic expired --delete-config retention.ms",
        )
        earliest = "odradek get-offsets --topic expired --time earliest"
        eventually(lambda: terminal.run(ADMIN, earliest) == "expired:0:20\n", timeout_s=60)  # retention has run
        assert terminal.run(ADMIN, READ_ORDERS) == original
        groups = terminal.run(ADMIN, "odradek groups --describe --all-groups")
        assert re.findall(r"(\w+) +orders +\d +(\d+)", groups) == [("audit", "9")] * 2 + [("billing", "7")] * 2
        configs = terminal.run(ADMIN, "odradek configs --describe --topic orders")
        assert re.findall(r"^ +(\S+=\S+)", configs, re.M) == ["max.message.bytes=123456", "retention.ms=-1"]
        terminal.run(variables, append_new, "echo last | odradek produce orders --command-config shop.properties")
        (appended,) = terminal.run(ADMIN, f"{READ_ORDERS} | grep -v -e order- -e last").splitlines(keepends=True)
        assert appended.endswith(new_value) and '"offset":10' in appended
