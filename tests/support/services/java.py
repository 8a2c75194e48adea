"""Java command lines for Kafka's main classes and the test programs, using the classpath from `make jvm`."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

CLASSPATH_FILE = Path(__file__).resolve().parents[3] / "build" / "jvm-classpath.txt"
PREVIOUS_CLASSPATH_FILE = CLASSPATH_FILE.with_name("jvm-classpath-previous.txt")
REGISTRY_CLASSPATH_FILE = CLASSPATH_FILE.with_name("jvm-classpath-registry.txt")
FLINK_CLASSPATH_FILE = CLASSPATH_FILE.with_name("jvm-classpath-flink.txt")
ZOOKEEPER_CLASSPATH_FILE = CLASSPATH_FILE.with_name("jvm-classpath-zookeeper.txt")
KAFKA_SUITE_CLASSPATH_FILE = CLASSPATH_FILE.with_name("jvm-classpath-kafka-suite.txt")
# Class data sharing (CDS) archive of Kafka's classes, created by `make jvm`. See java_archive.py.
ARCHIVE_FILE = CLASSPATH_FILE.with_name("jvm-classes.jsa")
TIMEOUT_S = 120.0


def _archive_options() -> tuple[str, ...]:
    """Use the CDS archive if it exists. An incompatible JVM silently ignores it."""
    return (f"-XX:SharedArchiveFile={ARCHIVE_FILE}", "-Xlog:disable") if ARCHIVE_FILE.exists() else ()


# Without these, the JVM writes warnings about the compression libraries into a tool's output.
NATIVE_OPTIONS = ("--enable-native-access=ALL-UNNAMED", "--sun-misc-unsafe-memory-access=allow")
# Short-lived JVMs start fastest with a small heap, only the C1 compiler, and class data sharing.
QUICK_OPTIONS = ("-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto", *NATIVE_OPTIONS, *_archive_options())
TOOL_OPTIONS = ("-Xmx256m", *QUICK_OPTIONS)
QUIET = ("-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-Dlog4j2.level=OFF")

MAIN_CLASSES = {
    "kafka-topics": "org.apache.kafka.tools.TopicCommand",
    "kafka-console-producer": "org.apache.kafka.tools.ConsoleProducer",
    "kafka-console-consumer": "org.apache.kafka.tools.consumer.ConsoleConsumer",
    "kafka-producer-perf-test": "org.apache.kafka.tools.ProducerPerformance",
    "kafka-consumer-perf-test": "org.apache.kafka.tools.ConsumerPerformance",
    "kafka-get-offsets": "org.apache.kafka.tools.GetOffsetShell",
    "kafka-delete-records": "org.apache.kafka.tools.DeleteRecordsCommand",
    "kafka-consumer-groups": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
    "kafka-broker-api-versions": "org.apache.kafka.tools.BrokerApiVersionsCommand",
    "kafka-configs": "org.apache.kafka.tools.ConfigCommand",
    "kafka-leader-election": "org.apache.kafka.tools.LeaderElectionCommand",
    "kafka-features": "org.apache.kafka.tools.FeatureCommand",
    "kafka-metadata-quorum": "org.apache.kafka.tools.MetadataQuorumCommand",
    "kafka-client-metrics": "org.apache.kafka.tools.ClientMetricsCommand",
    "kafka-cluster": "org.apache.kafka.tools.ClusterTool",
    "kafka-acls": "org.apache.kafka.tools.AclCommand",
    "kafka-transactions": "org.apache.kafka.tools.TransactionsCommand",
    "kafka-groups": "org.apache.kafka.tools.GroupsCommand",
    "kafka-e2e-latency": "org.apache.kafka.tools.EndToEndLatency",
    "kafka-streams-application-reset": "org.apache.kafka.tools.StreamsResetter",
    "kafka-streams-groups": "org.apache.kafka.tools.streams.StreamsGroupCommand",
    "kafka-share-groups": "org.apache.kafka.tools.consumer.group.ShareGroupCommand",
    "kafka-transactional-message-copier": "org.apache.kafka.tools.TransactionalMessageCopier",
    "kafka-verifiable-producer": "org.apache.kafka.tools.VerifiableProducer",
    "kafka-verifiable-consumer": "org.apache.kafka.tools.VerifiableConsumer",
    "kafka-storage": "kafka.tools.StorageTool",
    "kafka-dump-log": "org.apache.kafka.tools.DumpLogSegments",
    "kafka-log-dirs": "org.apache.kafka.tools.LogDirsCommand",
    "kafka-reassign-partitions": "org.apache.kafka.tools.reassign.ReassignPartitionsCommand",
}


def unavailable_reason() -> str | None:
    """Return why no Java tool can run here, or None if they can."""
    if shutil.which("java") is None:
        return "no java on PATH"
    if not CLASSPATH_FILE.exists():
        return "no class path: run `make jvm`"
    return None


def command_line(
    main_class: str, *arguments: str, jvm_options: tuple[str, ...] = TOOL_OPTIONS, classpath_file: Path = CLASSPATH_FILE
) -> list[str]:
    """Return the command that runs a main class."""
    class_path = classpath_file.read_text(encoding="utf-8").strip()
    return ["java", *jvm_options, "-cp", class_path, main_class, *arguments]


def program_command(
    source: Path,
    *arguments: str,
    jvm_options: tuple[str, ...] = TOOL_OPTIONS,
    classpath_file: Path = CLASSPATH_FILE,
    other_sources: Sequence[Path] = (),
) -> list[str]:
    """Return the command that runs one of the programs in tests/support/jvm."""
    *prefix, class_path, main_class = command_line(
        source.stem, jvm_options=(*jvm_options, *QUIET), classpath_file=classpath_file
    )
    return [*prefix, f"{class_path}:{_compile([source, *other_sources], class_path)}", main_class, *arguments]


def _compile(sources: Sequence[Path], class_path: str) -> Path:
    """Compile a program once and return its class directory. Source launch would cost 2 s per run."""
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, sources)))
    directory = CLASSPATH_FILE.with_name("jvm-programs") / digest.hexdigest()[:16]
    if not directory.exists():
        directory.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory.parent) as temp_dir:
            classes_dir = Path(temp_dir) / "classes"
            result = subprocess.run(
                [
                    "java",
                    *QUICK_OPTIONS,
                    "-m",
                    "jdk.compiler/com.sun.tools.javac.Main",
                    "-d",
                    str(classes_dir),
                    *map(str, sources),
                ],
                env={**os.environ, "CLASSPATH": class_path},
                capture_output=True,
                text=True,
                check=False,
            )
            assert result.returncode == 0, result.stdout + result.stderr
            with contextlib.suppress(OSError):  # another pytest worker has already compiled it
                classes_dir.rename(directory)
    return directory


def stop_jvm(process: subprocess.Popen[Any]) -> None:
    """Stop a JVM that exits when its stdin closes."""
    assert process.stdin is not None
    process.stdin.close()
    try:
        process.wait(10)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
