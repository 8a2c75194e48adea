"""`odradek reassign-partitions` matches the output and exit status of Kafka's tool."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.support.brokers.log_dirs import create_in, log_dirs, new_directories, wait_until_only_in
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients import cli
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.tool_host import CommandResult, KafkaTools, ToolHost
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = [pytest.mark.jvm, pytest.mark.single_node("moves partitions between the log directories of one node")]

TOPIC_SIZE_MIB = 12  # must exceed the throttle's initial burst
THROTTLE_ARGS = ("--replica-alter-log-dirs-throttle", "1000")


class ReassignTool:
    """Runs one of the two tools on its own topic, which starts in the first log directory."""

    def __init__(
        self,
        run_tool: Callable[..., CommandResult],
        client: RawClient,
        topic: str,
        work_dir: Path,
        dir_a: Path,
        dir_b: Path,
    ):
        self._run_tool = run_tool
        self.topic = topic
        self._plan = work_dir / f"{topic}.json"
        self._dir_a = dir_a
        self._dir_b = dir_b
        create_in(client, topic, dir_a)
        for _ in range(TOPIC_SIZE_MIB):
            client.append(topic, batches.build([Record(bytes(1000)) for _ in range(1024)]))

    def run(
        self, action: str, path: Path | None, *arguments: str, replicas: tuple[int, ...] = (1,), partition: int = 0
    ) -> CommandResult:
        row = {"topic": self.topic, "partition": partition, "replicas": replicas}
        if path is not None:
            row["log_dirs"] = [str(path)]
        self._plan.write_text(json.dumps({"version": 1, "partitions": [row]}))
        result = self._run_tool(action, "--reassignment-json-file", str(self._plan), *arguments)
        return self.normalize(result)

    def list(self) -> CommandResult:
        return self.normalize(self._run_tool("--list"))

    def normalize(self, result: CommandResult) -> CommandResult:
        out = (
            result.out.replace(self.topic, "<topic>").replace(str(self._dir_a), "<a>").replace(str(self._dir_b), "<b>")
        )
        return CommandResult(result.code, out, result.err)


def run_odradek_tool(broker: BrokerProcess, *args: str) -> CommandResult:
    """Run `odradek reassign-partitions` without checking its exit status."""
    return cli.run_unchecked("reassign-partitions", *args, bootstrap=broker.bootstrap)


def test_output_matches_java_tool(broker_factory: BrokerFactory, tool_host: ToolHost, tmp_path: Path) -> None:
    broker = broker_factory(log_dirs(*new_directories(tmp_path, 2)))
    dir_a, dir_b = broker.log_directories
    java_tools = KafkaTools(tool_host, broker.bootstrap)
    with RawClient((broker.host, broker.port)) as client:
        run_java = partial(java_tools.run_unchecked, "kafka-reassign-partitions")
        java = ReassignTool(run_java, client, "moved-by-java", tmp_path, dir_a, dir_b)
        ours = ReassignTool(partial(run_odradek_tool, broker), client, "moved-by-us", tmp_path, dir_a, dir_b)

        def assert_same_output(step: Callable[[ReassignTool], CommandResult]) -> str:
            our_result, java_result = step(ours), step(java)
            assert (our_result.code, our_result.out, our_result.err) == (0, java_result.out, ""), (
                our_result,
                java_result,
            )
            assert java_result.code == 0
            return our_result.out

        assert "No partition reassignments found." in assert_same_output(lambda tool: tool.list())
        assert "is not being moved" in assert_same_output(
            lambda tool: tool.run("--verify", dir_b, "--preserve-throttles")
        )
        assert "throttle limit was set to 1000 B/s" in assert_same_output(
            lambda tool: tool.run("--execute", dir_b, *THROTTLE_ARGS)
        )
        assert "is still in progress" in assert_same_output(lambda tool: tool.run("--verify", dir_b))
        assert "is being moved to log dir <b> instead of <a>" in assert_same_output(
            lambda tool: tool.run("--verify", dir_a)
        )
        assert_same_output(lambda tool: tool.run("--cancel", dir_b, "--preserve-throttles"))
        assert "partition moves are active" in assert_same_output(
            lambda tool: tool.run("--cancel", dir_b, "--preserve-throttles")
        )
        assert_same_output(lambda tool: tool.run("--execute", dir_b))
        assert_same_output(lambda tool: tool.run("--cancel", dir_a, "--preserve-throttles"))

        def start_and_cancel(tool: ReassignTool) -> CommandResult:
            """Cancelling removes the broker's throttle, so the other tool's move must not be running."""
            tool.run("--execute", dir_b, *THROTTLE_ARGS)
            return tool.run("--cancel", dir_a)

        assert "Clearing broker-level throttles" in assert_same_output(start_and_cancel)
        assert_same_output(lambda tool: tool.run("--execute", None))
        assert_same_output(lambda tool: tool.run("--execute", dir_b))
        for tool in (java, ours):
            wait_until_only_in(client, dir_b, tool.topic)
        result = assert_same_output(lambda tool: tool.run("--verify", dir_b))
        assert "completed successfully" in result and "Clearing topic-level throttles on topic <topic>" in result


def test_invalid_plans_print_one_line_error(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker = broker_factory(log_dirs(*new_directories(tmp_path, 2)))
    dir_a, dir_b = broker.log_directories
    with RawClient((broker.host, broker.port)) as client:
        tool = ReassignTool(partial(run_odradek_tool, broker), client, "moved-by-us", tmp_path, dir_a, dir_b)

    def execute_expecting_error(*arguments: str, **changes) -> str:
        result = tool.run("--execute", tmp_path / "elsewhere", *arguments, **changes)
        assert result.code == 1 and result.err.startswith("odradek: ") and result.err.count("\n") == 1, result
        return result.err

    assert "LOG_DIR_NOT_FOUND" in execute_expecting_error()
    assert "Unknown broker id 7" in execute_expecting_error(replicas=(7,))
    assert "Unable to find partition: moved-by-us-5" in execute_expecting_error(partition=5)
    assert "--throttle is not supported" in execute_expecting_error("--throttle", "5")
    assert 'Option "[preserve-throttles]" can\'t be used' in execute_expecting_error("--preserve-throttles")
    plan = tmp_path / "plan.json"
    for content, reason in (
        ("{", "not valid JSON"),
        ('{"version": 2}', "Not supported version field value 2"),
        ('{"partitions": []}', "list cannot be empty"),
        ('{"partitions": [{"topic": "t"}]}', "expected topic, partition and replicas"),
        ('{"partitions": [{"topic": "t", "partition": 0, "replicas": [1, 1]}]}', "duplicate entries"),
        ('{"partitions": [{"topic": "t", "partition": 0, "replicas": [1], "log_dirs": []}]}', "different from size"),
    ):
        plan.write_text(content)
        arguments = ("--execute", "--reassignment-json-file", str(plan))
        assert reason in cli.run_expecting_error("reassign-partitions", *arguments, bootstrap=broker.bootstrap)


def test_json_output(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker = broker_factory(log_dirs(*new_directories(tmp_path, 2)))
    dir_a, dir_b = broker.log_directories
    with RawClient((broker.host, broker.port)) as client:
        tool = ReassignTool(partial(run_odradek_tool, broker, "--json"), client, "moved-by-us", tmp_path, dir_a, dir_b)

    def run_json(action: str, *arguments: str) -> dict:
        return json.loads(tool.run(action, dir_b, *arguments).out.replace("<topic>", "t"))

    assert run_json("--execute", *THROTTLE_ARGS) == {"partitions": ["t-0"], "moves": ["t-0-1"]}
    assert run_json("--verify")["moves"] == [{"replica": "t-0-1", "state": "active"}]
    assert run_json("--cancel") == {"partitions": [], "moves": ["t-0-1"]}
    assert run_json("--verify")["moves"] == [{"replica": "t-0-1", "state": "none"}]
    run_json("--execute")
    eventually(lambda: run_json("--verify")["done"], what="the move")
    assert cli.run_json("reassign-partitions", "--list", bootstrap=broker.bootstrap) == {"reassignments": []}
