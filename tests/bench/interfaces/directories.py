"""The commands that check, repair or copy a broker's data, against reading or copying the same bytes."""

import re
import shutil
from functools import partial

from tests.bench.harness.brokers import Broker
from tests.bench.harness.services import run_postgres
from tests.bench.interfaces.session import (
    KCAT_READ,
    TOPIC,
    Result,
    Session,
    check_count,
    count_records,
    create_topics,
)

VERIFIED_RECORDS, EMPTY_PARTITIONS = 4_000_000, 1_000

CKSUM_LOGS = "find {data} -name '*.log' -exec cksum {{}} +"
COPY_LOGS = "cat {data}/orders-*/*.log > copy; sync copy"
COPY_NAME = "cat, sync"


def copy_logs(session: Session, broker: Broker) -> Result:
    result = session.run(COPY_LOGS, broker)
    (session.directory / "copy").unlink()
    return result


def check_copy(session: Session, broker: Broker) -> None:
    """Check that a stopped broker has all records."""
    broker.start()
    check_count(count_records(broker), session.record_count)


def verify(session: Session) -> None:
    count = session.scale_records(VERIFIED_RECORDS)
    with session.run_broker(records=count) as broker:
        create_topics(broker, session.scale(EMPTY_PARTITIONS))
        broker.kill()
        log_count = len(list(broker.data_directory.rglob("*.log")))
        session.run("sync -f {data}", broker)  # so that no write-back runs during the rounds

        def run() -> Result:
            result = session.run("{odradek} verify {data}", broker)
            summary = session.output.read_text().splitlines()[-1]
            assert int(re.search(r"(\d+) records", summary)[1]) >= count, summary  # the metadata log has more
            return result

        session.compare("verify", run, "cksum", partial(session.run, CKSUM_LOGS, broker, lines=log_count))


def repair(session: Session) -> None:
    """Repair one changed byte in each partition."""
    with session.run_broker(records=session.record_count) as source:
        source.stop()

        def run() -> Result:
            with session.open_broker() as broker:
                shutil.copytree(source.data_directory, broker.data_directory)
                logs = [path for path in broker.data_directory.glob(f"{TOPIC}-*/{0:020}.log") if path.stat().st_size]
                for path in logs:
                    data = bytearray(path.read_bytes())
                    data[len(data) // 2] ^= 0xFF
                    path.write_bytes(data)
                session.run("sync -f {data}", broker)
                result = session.run("{odradek} repair {data} --execute", broker)
                check_count(len(list(broker.data_directory.glob(f"{TOPIC}-*/quarantine"))), len(logs))
                return result

        session.compare("repair", run, COPY_NAME, partial(copy_logs, session, source))


def back_up(session: Session) -> None:
    with session.run_broker(records=session.record_count) as source:

        def create() -> Result:
            (session.directory / "backup.tar").unlink(missing_ok=True)
            return session.run(f"{{odradek}} backup create backup.tar --url http://{source.host}:{source.http_port}")

        def restore() -> Result:
            with session.open_broker() as broker:
                result = session.run("{odradek} backup restore backup.tar --to {data}", broker)
                check_copy(session, broker)
                return result

        copy, check = partial(copy_logs, session, source), partial(session.run, "{odradek} backup verify backup.tar")
        session.compare("backup create", create, COPY_NAME, copy)
        session.compare("backup verify", check, "cksum", partial(session.run, "cksum backup.tar"))
        session.compare("backup restore", restore, COPY_NAME, copy)


def migrate(session: Session) -> None:
    """Import a single node into clusters that store their objects in PostgreSQL, and export each cluster again."""
    command = "{odradek} cluster {action} {config} --override odradek.cluster.postgres.url={url}"
    with run_postgres({"fsync": "on"}) as postgres, session.run_broker(records=session.record_count) as source:
        source.stop()
        urls: list[str] = []

        def run(action: str) -> Result:
            with session.open_broker() as broker:
                broker.prepare()
                if action == "import":
                    shutil.copytree(source.data_directory, broker.data_directory)
                    urls.append(postgres.url(postgres.create_database()))
                result = session.run(command, action=action, config=broker.properties_path, url=urls[-1])
                if action == "export":
                    urls.pop()
                    check_copy(session, broker)
                return result

        for action in ("import", "export"):
            session.compare(f"cluster {action}", partial(run, action), COPY_NAME, partial(copy_logs, session, source))


def mirror(session: Session) -> None:
    source = session.loaded_broker
    (session.directory / "source.properties").write_text(f"bootstrap.servers={source.bootstrap}\n", encoding="utf-8")

    def run(command: str) -> Result:
        with session.run_broker({"num.partitions": "6"}) as target:
            result = session.run(command, source, target=target.bootstrap)
            check_count(count_records(target), session.record_count)
            return result

    ours = (
        "{odradek} mirrors create old --bootstrap-server {target} --source-config source.properties --topics orders;"
        "{odradek} mirrors describe old --bootstrap-server {target} --wait"
    )
    theirs = KCAT_READ + " -K '\t' | kcat -b {target} -P -z {codec} -t orders -K '\t'"
    session.compare("mirror", partial(run, ours), "kcat, kcat", partial(run, theirs))


PARTS = {"mirror": mirror, "backup": back_up, "repair": repair, "cluster": migrate}
