"""`odradek consume` and `produce` against kcat and a script."""

import json
from functools import partial

from tests.bench.harness.brokers import NO_JOURNAL
from tests.bench.interfaces import peer
from tests.bench.interfaces.session import KCAT_READ, KCAT_WRITE, TOPIC, Result, Session, check_count, count_records
from tests.bench.interfaces.shapes import RARE_TOTAL

SCHEMA_PRODUCED, SCHEMA_CONSUMED = 100_000, 200_000
MEMORY_BYTES = 10**10

CONSUME = "{odradek} consume {topic} --bootstrap-server {bootstrap} --exit-at-end"
PRODUCE = "{odradek} produce {topic} --bootstrap-server {bootstrap} --compression-codec {codec}"
WITH_SCHEMA = " --schema-registry http://{registry}"
SCRIPT = "{python} -P {script} {bootstrap} {topic} {schema_type} {schema_id}"
GREP = " | LC_ALL=C grep -F {needle}"
JQ = " | jq -c 'select(.{field} > {limit})'"

READS = {
    "consume": ("", "kcat", "", -1),
    "consume-json": (" --json", "kcat -J", " -J", -1),
    "consume-text": (" --text {needle}", "kcat, grep", GREP, RARE_TOTAL - 1),
    "consume-filter": (" --filter {field}'>'{limit}", "kcat, jq", JQ, 400.9),
}
"""Our options, the peer's name and options, and the limit that the totals of the printed records exceed."""


def consume(name: str, session: Session) -> None:
    options, peer_name, peer_options, limit = READS[name]
    lines = session.count_totals_above(limit)
    run = partial(session.run, broker=session.loaded_broker, lines=lines, topic=TOPIC, limit=limit)
    session.compare(name, partial(run, CONSUME + options), peer_name, partial(run, KCAT_READ + peer_options))


def consume_with_schema(session: Session) -> None:
    count, shape = session.scale_records(SCHEMA_CONSUMED), session.shape
    topic, schema_id = session.create_topic(has_schema=True)
    encode, _ = peer.load_codec(shape.schema_type, schema_id, session.directory)
    peer.send(session.broker.bootstrap, topic, session.repeat(map(encode, session.block.values), count), shape.codec)

    def run(command: str) -> Result:
        fields = {"topic": topic, "schema_id": schema_id, "registry": session.registry}
        result = session.run(command, session.broker, lines=count, **fields)
        with session.output.open("rb") as file:
            assert file.read(2) == b'{"', "the first value is not decoded"
        return result

    script = partial(run, f"{SCRIPT} consume {count}")
    session.compare("consume-schema", partial(run, CONSUME + WITH_SCHEMA), "script", script)


def compare_writes(session: Session, name: str, lines: list[str], options: str, peer_name: str, command: str) -> None:
    """Compare our command with the given options to another one. Both read a file and write to a new topic."""
    has_schema = options == WITH_SCHEMA
    count = session.scale_records(SCHEMA_PRODUCED) if has_schema else session.record_count
    session.run(f"{session.stream(lines, count)} > input")

    def run(command: str) -> Result:
        topic, schema_id = session.create_topic(has_schema=has_schema)
        fields = {"topic": topic, "schema_id": schema_id, "registry": session.registry}
        result = session.run(f"< input {command}", session.broker, **fields)
        check_count(count_records(session.broker, topic), count)
        return result

    session.compare(name, partial(run, PRODUCE + options), peer_name, partial(run, command))


def produce(session: Session) -> None:
    compare_writes(session, "produce", session.block.lines, "", "kcat", KCAT_WRITE)


def produce_json(session: Session) -> None:
    records = ({"key": f"order-{number}", "value": line} for number, line in enumerate(session.block.lines))
    lines = [json.dumps(record, ensure_ascii=False) for record in records]
    command = f"""jq -r '.key + "\\t" + .value' | {KCAT_WRITE} -K '\t'"""
    compare_writes(session, "produce-json", lines, " --json", "jq, kcat", command)


def produce_with_schema(session: Session) -> None:
    compare_writes(session, "produce-schema", session.block.lines, WITH_SCHEMA, "script", SCRIPT + " produce {codec}")


def measure_memory(session: Session) -> None:
    """Pipe 10 GB into a topic and out of it, once, after a hundredth of that for comparison."""
    lines = session.block.lines
    line_bytes = len("".join(lines).encode()) / len(lines)
    with session.run_broker(NO_JOURNAL) as broker, broker.connect() as client:
        for size in (session.scale(MEMORY_BYTES / 100), session.scale(MEMORY_BYTES)):
            client.create_topic(topic := session.create_name("memory"), peer.PARTITIONS)
            count = int(size / line_bytes) + 1
            result = session.run(f"{session.stream(lines, count)} | {PRODUCE}", broker, topic=topic)
            session.print_row(f"produce {size / 1e9:g} GB", [result])
            result = session.run(f"{CONSUME} | wc -l", broker, topic=topic)
            check_count(int(session.output.read_text()), count)
            session.print_row(f"consume {size / 1e9:g} GB", [result])


SCHEMA_PARTS = {"produce-schema": produce_with_schema, "consume-schema": consume_with_schema}
PARTS = {
    **{name: partial(consume, name) for name in READS},
    "produce": produce,
    "produce-json": produce_json,
    **SCHEMA_PARTS,
}
