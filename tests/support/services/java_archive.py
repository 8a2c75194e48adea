"""Creates the class data sharing archive used by all test JVMs.

Kafka loads and verifies about 8,000 classes at startup, which accounts for half of its startup time. Benchmarks do not
use the archive, because a normal Kafka installation has none.

``python -m tests.support.services.java_archive``
"""

import os
import sys
import tempfile
from pathlib import Path

from tests.support.brokers.process import KafkaProcess
from tests.support.services.java import ARCHIVE_FILE


class ArchivingKafka(KafkaProcess):
    """A Kafka broker that writes the class archive on exit."""

    def command(self) -> list[str]:
        program, *arguments = super().command()
        return [program, f"-XX:ArchiveClassesAtExit={ARCHIVE_FILE}.part", *arguments]


def main() -> None:
    """Start and stop a broker to create the archive."""
    with tempfile.TemporaryDirectory(prefix="odradek-archive-") as directory:
        broker = ArchivingKafka(Path(directory))
        broker.start()
        broker.stop()
    os.replace(f"{ARCHIVE_FILE}.part", ARCHIVE_FILE)


if __name__ == "__main__":
    if ARCHIVE_FILE.exists():  # a JVM that uses an archive cannot create one
        ARCHIVE_FILE.unlink()
        os.execv(sys.executable, sys.orig_argv)
    main()
