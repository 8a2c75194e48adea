"""Configures and starts the two brokers under comparison.

Both use the overrides in Kafka's single-node `config/server.properties`. Kafka gets the JVM options of
`kafka-server-start.sh`. Neither broker is pinned to a core.
"""

from collections.abc import Mapping
from pathlib import Path

from tests.support import java
from tests.support.broker import BrokerProcess, KafkaProcess

ODRADEK = "odradek"
KAFKA = "kafka"
SIDES = (ODRADEK, KAFKA)
BASELINE = "baseline"

SINGLE_NODE = {
    "group.initial.rebalance.delay.ms": "0",
    "offsets.topic.replication.factor": "1",
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
    "share.coordinator.state.topic.replication.factor": "1",
    "share.coordinator.state.topic.min.isr": "1",
}

TUNED_BOTH = {"socket.send.buffer.bytes": "1048576", "socket.receive.buffer.bytes": "1048576"}
"""Tuning for both brokers: socket buffers that hold several large requests."""

TUNED_KAFKA = {"num.network.threads": "2", "num.io.threads": "2"}
"""Thread counts for a two-core machine. The defaults assume a larger one."""

TUNED_ODRADEK = {"odradek.log.writeback.window.bytes": "0"}
"""Leave writeback to the kernel, as Kafka does."""

# The options of kafka-server-start.sh and kafka-run-class.sh. The tuned variant also pre-touches the heap.
HEAP = ("-Xmx1G", "-Xms1G")
JVM_OPTIONS = (
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-Djava.awt.headless=true",
)
TUNED_JVM_OPTIONS = ("-XX:+AlwaysPreTouch",)
LOGGING = ("-Dorg.slf4j.simpleLogger.defaultLogLevel=info",)


class OdradekUnderTest(BrokerProcess):
    """Odradek, with its byte code compiled as in an installation."""

    checkout: Path | None = None
    """Another working tree, whose virtual environment runs the broker."""

    def __init__(self, directory: Path, *, tuned: bool = False, properties: Mapping[str, str] | None = None) -> None:
        tuning = {**TUNED_BOTH, **TUNED_ODRADEK} if tuned else {}
        super().__init__(directory, {**tuning, **(properties or {})}, environment={"PYTHONDONTWRITEBYTECODE": ""})

    def default_properties(self) -> dict[str, str]:
        """Return the shared config plus ports and directories."""
        return {
            "node.id": "1",
            "listeners": f"PLAINTEXT://{self.host}:{self.port}",
            "log.dirs": str(self.data_directory),
            "odradek.http.listener": f"{self.host}:{self.http_port}",
            **SINGLE_NODE,
        }

    def command(self) -> list[str]:
        """Return the command line, with the interpreter of the selected checkout."""
        interpreter, *arguments = super().command()
        return [str(self.checkout / ".venv/bin/python") if self.checkout else interpreter, *arguments]


class KafkaUnderTest(KafkaProcess):
    """One Apache Kafka node in combined mode, with the JVM options of its own scripts."""

    start_timeout_s = 240.0
    stop_timeout_s = 240.0

    def __init__(self, directory: Path, *, tuned: bool = False, properties: Mapping[str, str] | None = None) -> None:
        tuning = {**TUNED_BOTH, **TUNED_KAFKA} if tuned else {}
        self._tuned = tuned
        super().__init__(directory, {**tuning, **(properties or {})})

    def default_properties(self) -> dict[str, str]:
        """Return the shared config plus the combined-mode controller config."""
        properties = super().default_properties()
        del properties["log.initial.task.delay.ms"]
        return {**properties, **SINGLE_NODE}

    def command(self) -> list[str]:
        """Return the command line that the scripts would build."""
        gc_log = f"-Xlog:gc*:file={self.directory / 'kafkaServer-gc.log'}:time,tags:filecount=10,filesize=100M"
        options = (*HEAP, *JVM_OPTIONS, *(TUNED_JVM_OPTIONS if self._tuned else ()), gc_log, *LOGGING)
        return java.command_line("kafka.Kafka", str(self.properties_path), jvm_options=options)


Broker = OdradekUnderTest | KafkaUnderTest


def create_broker(
    side: str, directory: Path, *, tuned: bool = False, properties: Mapping[str, str] | None = None
) -> Broker:
    """Create a broker with a freshly prepared directory, ready to start."""
    broker_class = OdradekUnderTest if side == ODRADEK else KafkaUnderTest
    broker = broker_class(directory, tuned=tuned, properties=properties)
    broker.prepare()
    return broker
