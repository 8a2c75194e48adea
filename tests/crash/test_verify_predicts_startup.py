"""`odradek verify` predicts what the next startup does about any damage."""

from __future__ import annotations

import json
import os
import random
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.metadata.loader import METADATA_LOG_KIND, find_metadata_dir, open_metadata_log
from odradek.broker.tools.verify.findings import Finding, StartupAction
from odradek.broker.tools.verify.verifier import LogDirVerifier
from odradek.config.builders import build_broker_config
from odradek.config.resolver import ConfigResolver
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import SystemClock
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import StorageError
from odradek.storage.segment.indexes import OFFSET_ENTRY, TIME_ENTRY
from odradek.storage.segment.names import LOG_START_CHECKPOINT
from odradek.testing._server import load_embedded_config
from tests.support.brokers import log_dirs
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli
from tests.support.faults.corruption import batch_positions, flip_bits, patch_batch
from tests.support.faults.damage import (
    EVENTS,
    LOGS,
    METADATA,
    Damage,
    Image,
    generate_damage,
    locate_batches,
    log_batches,
    read_image,
    repair,
    reported_offsets,
    write_image,
)
from tests.support.formats import batches
from tests.support.sim.rng import SeededRng

SAMPLE_SIZE = 15
FLUSH_EVIDENCE = ("clean", "unclean", "none", "old checkpoints", "high watermark", "first flush")
HARMFUL_ACTIONS = (StartupAction.KEEP, StartupAction.RESTORE, StartupAction.FAIL_PARTITION, StartupAction.FAIL_BROKER)


@pytest.mark.parametrize(
    ("batch_number", "properties", "action"),
    [(3, {}, "keep"), (9, {}, "truncate"), (9, {"log.flush.interval.ms": "3600000"}, "keep")],
    ids=["before intact batches", "last batch", "last batch with a flush policy"],
)
def test_bit_flip_after_a_crash_is_an_error_unless_startup_truncates_it(
    tmp_path: Path, batch_number: int, properties: dict[str, str], action: str
) -> None:
    without_journal = {"odradek.log.journal.enable": "false"}  # its replay would restore the batch
    with closing(BrokerProcess(tmp_path, properties | without_journal)) as broker:
        broker.start()
        with broker.connect() as client:
            client.create_topic("events")
            for number in range(10):
                client.append("events", batches.from_values(f"record {number}"))
        broker.kill()
        segment = broker.data_directory / EVENTS / f"{0:020}.log"
        position, size = batch_positions(segment.read_bytes())[batch_number], segment.stat().st_size
        flip_bits(segment, position + batches.HEADER_SIZE + 8)

        config = ("--config", str(broker.properties_path)) if properties else ()
        result = cli.run_unchecked("verify", "--json", "--jobs", "1", *config, str(broker.data_directory))
        rows = [row for row in map(json.loads, result.out.splitlines()) if row.get("path") == str(segment)]
        assert [(row["position"], row["action"]) for row in rows] == [(position, action)]
        assert result.code == (action == "keep")

        broker.start()
        assert segment.stat().st_size == (size if action == "keep" else position)
        assert (EVENTS in broker.http_get("/healthz")) == (action == "keep")


@pytest.mark.parametrize("policy", ["", "log.flush.interval.ms=1000"])
def test_repair_skips_the_offsets_of_a_damaged_last_batch_whatever_the_flush_policy(
    images: dict[str, Image], policy: str, rng: random.Random, tmp_path: Path
) -> None:
    image = with_flush_evidence(images, "none", rng)
    name, position, _ = locate_batches(image, EVENTS)[-1]
    root, config = write_image(tmp_path / "data", image), tmp_path / "server.properties"
    flip_bits(root / name, position + batches.HEADER_SIZE + 8)
    config.write_text(policy)
    status, changes = repair(root, "--execute", "--config", config)
    assert (status, len(reported_offsets(changes, "lost", EVENTS))) == (0, 3)


@pytest.mark.parametrize("evidence", ["none", "old checkpoints"])
@pytest.mark.parametrize("damage", ["payloads", "garbage", "zeros", "payloads and a torn write"])
def test_repair_skips_the_offsets_of_several_damaged_last_batches(
    images: dict[str, Image], evidence: str, damage: str, rng: random.Random, tmp_path: Path
) -> None:
    image = with_flush_evidence(images, evidence, rng)
    name, _, last = locate_batches(image, EVENTS)[-1]
    offsets = range(last.next_offset, last.next_offset + 6)
    tail = [batches.from_values("a", "b", base_offset=offset)[:-3] + b"bad" for offset in offsets[::2]]
    if damage in ("garbage", "zeros"):
        tail[1] = (b"\xff" if damage == "garbage" else b"\0") * len(tail[1])
    elif damage != "payloads":
        tail.append(batches.from_values("never acknowledged", base_offset=offsets.stop)[:-5])
    status, changes = repair(write_image(tmp_path / "data", image | {name: image[name] + b"".join(tail)}), "--execute")
    lost = reported_offsets(changes, "lost", EVENTS)
    assert status == 0
    assert lost == set(offsets) if damage.startswith("payloads") else lost > set(offsets)


def test_repair_keeps_a_last_batch_whose_offset_startup_would_restore(
    images: dict[str, Image], rng: random.Random, tmp_path: Path
) -> None:
    image = with_flush_evidence(images, "none", rng)
    name, _, last = locate_batches(image, EVENTS)[-1]
    image[name] += batches.from_values("a", "b", base_offset=0)
    image["replication-offset-checkpoint"] = b"0\n1\nevents 0 %d\n" % (last.next_offset + 2)
    root, config = write_image(tmp_path / "data", image), tmp_path / "server.properties"
    config.write_text("log.flush.interval.messages=1")
    status, changes = repair(root, "--execute", "--config", config)
    assert (status, reported_offsets(changes, "restored", EVENTS)) == (0, {last.next_offset, last.next_offset + 1})


def test_repair_skips_the_offsets_of_a_last_batch_with_a_valid_crc_and_malformed_records(
    images: dict[str, Image], rng: random.Random, tmp_path: Path
) -> None:
    image = with_flush_evidence(images, "none", rng)
    name, _, batch = locate_batches(image, EVENTS)[-1]
    root = write_image(tmp_path / "data", image)
    patch_batch(root / name, len(batch_positions(image[name])) - 1, batches.HEADER_SIZE, b"\x7e")
    status, changes = repair(root, "--execute")
    assert (status, reported_offsets(changes, "lost", EVENTS)) == (0, set(range(batch.base_offset, batch.next_offset)))


@pytest.mark.parametrize("name", ["flushed-offset", f"{0:020}.index", "../first-flushes", "../.kafka_cleanshutdown"])
def test_directory_in_place_of_a_file_is_predicted(images: dict[str, Image], name: str, tmp_path: Path) -> None:
    root = write_image(tmp_path / "data", images["unclean"])
    (root / EVENTS / name).unlink(missing_ok=True)
    (root / EVENTS / name).mkdir()
    actions = {finding.action for finding in LogDirVerifier(PosixFileSystem(), [str(root)]).run().findings}
    loaded = start_and_stop(root, load_embedded_config({"log.dirs": str(root)}).resolver)
    assert (loaded is None) == (StartupAction.FAIL_BROKER in actions)


def find_errors(*directories: Path, config: ConfigResolver | None = None) -> list[Finding]:
    findings = LogDirVerifier(PosixFileSystem(), list(map(str, directories)), config=config).run().findings
    return [finding for finding in findings if finding.is_error]


def test_emptied_first_segment_is_an_error_after_a_crash(images: dict[str, Image], tmp_path: Path) -> None:
    emptied = {f"{EVENTS}/{0:020}{suffix}": b"" for suffix in (".log", ".index", ".timeindex", ".txnindex")}
    root = write_image(tmp_path / "data", images["unclean"] | emptied)
    assert "segment-gap" in {finding.kind for finding in find_errors(root)}
    assert repair(root, "--execute")[0] == 0
    assert find_errors(root) == []


@pytest.mark.parametrize("suffix", [".index", ".timeindex", None])
def test_gap_in_a_compacted_log_is_an_error_if_an_index_refers_to_it(
    images: dict[str, Image], suffix: str | None, tmp_path: Path
) -> None:
    image = {name: data for name, data in images["unclean"].items() if not name.startswith(f"{EVENTS}/")}
    end_offset = locate_batches(images["unclean"], EVENTS)[-1][2].next_offset
    first, last = (batches.from_values("v", base_offset=offset, timestamp=1000) for offset in (1, end_offset - 1))
    entries = {".index": OFFSET_ENTRY.pack(2, len(first)), ".timeindex": TIME_ENTRY.pack(1001, 2)}
    image |= {
        "cleaner-offset-checkpoint": b"0\n1\nevents 0 %d\n" % (end_offset - 1),
        f"{EVENTS}/{0:020}.log": first,
        f"{EVENTS}/{0:020}.index": b"",
        f"{EVENTS}/{0:020}.timeindex": TIME_ENTRY.pack(1000, 1),
        f"{EVENTS}/{end_offset - 1:020}.log": last,
    }
    if suffix:
        image[f"{EVENTS}/{0:020}{suffix}"] += entries[suffix]
    root = write_image(tmp_path / "data", image)
    assert ("segment-gap" in {finding.kind for finding in find_errors(root)}) == bool(suffix)
    assert repair(root, "--execute")[0] == 0
    assert find_errors(root) == []


@pytest.mark.parametrize("tail", [b"", b"torn"])
def test_log_start_that_would_empty_the_log_is_an_error(images: dict[str, Image], tail: bytes, tmp_path: Path) -> None:
    image = images["unclean"] | {LOG_START_CHECKPOINT: b"0\n1\nevents 0 9999\n"}
    image[locate_batches(image, EVENTS)[-1][0]] += tail
    root = write_image(tmp_path / "data", image)
    errors = [(finding.action, finding.path) for finding in find_errors(root)]
    assert errors == [(StartupAction.EMPTY_LOG, str(root / LOG_START_CHECKPOINT))]
    assert repair(root, "--execute")[0] == 0
    assert find_errors(root) == []
    start_and_stop(root, load_embedded_config({"log.dirs": str(root)}).resolver)
    assert log_batches(read_image(root), EVENTS) == log_batches(images["unclean"], EVENTS)


def test_log_start_above_a_flushed_log_is_reported_and_ignored(images: dict[str, Image], tmp_path: Path) -> None:
    root = write_image(tmp_path / "data", images["unclean"] | {LOG_START_CHECKPOINT: b"0\n1\nevents 0 9999\n"})
    config = load_embedded_config({"log.dirs": str(root), "log.flush.interval.messages": "1"}).resolver
    errors = [(finding.kind, finding.path, finding.action) for finding in find_errors(root, config=config)]
    assert errors == [("checkpoint-offset", str(root / LOG_START_CHECKPOINT), None)]
    start_and_stop(root, config)
    assert log_batches(read_image(root), EVENTS) == log_batches(images["unclean"], EVENTS)


def test_partitions_of_a_wiped_log_directory_are_errors(tmp_path: Path) -> None:
    first, wiped, added = directories = [tmp_path / name for name in ("first", "wiped", "added")]
    with closing(BrokerProcess(tmp_path, log_dirs.log_dirs(first, wiped))) as broker:
        broker.start()
        with broker.connect() as client:
            log_dirs.create_in(client, "events", first, wiped)
    added.mkdir()
    assert find_errors(*directories) == find_errors(first) == []
    shutil.rmtree(wiped)
    wiped.mkdir()
    [error] = find_errors(first, wiped)
    assert (error.path, error.action) == (str(wiped), StartupAction.FAIL_PARTITION)
    assert "events-1" in error.description


def with_flush_evidence(images: dict[str, Image], evidence: str, rng: random.Random) -> Image:
    """Return a directory in which only some files show what was flushed."""
    if evidence in images:
        return images[evidence]
    image = {name: data for name, data in images["unclean"].items() if not name.endswith("flushed-offset")}
    offset = rng.choice(locate_batches(image, EVENTS))[2].base_offset
    checkpoint = b"0\n1\nevents 0 %d\n" % offset
    recovery_point, high_watermark, first_flushes = {
        "none": (b"0\n0\n", b"0\n0\n", b""),
        "old checkpoints": (checkpoint, checkpoint, b""),
        "high watermark": (b"corrupt", checkpoint, b""),
        "first flush": (b"0\n0\n", b"0\n0\n", b"\nevents 0 %d\n" % offset),
    }[evidence]
    return image | {
        "recovery-point-offset-checkpoint": recovery_point,
        "replication-offset-checkpoint": high_watermark,
        "first-flushes": first_flushes,
    }


def generate_file_damage(image: Image, rng: random.Random) -> Iterator[Image]:
    """Remove files, segments and logs, and damage batches as power failures and misdirected writes do."""
    for log in (EVENTS, EVENTS, METADATA):
        name, start, batch = rng.choice(locate_batches(image, log))
        end, size = start + len(batch.raw), len(image[name])
        for prefix in (name, name.removesuffix("log"), f"{log}/0", f"{log}/"):
            yield {other: data for other, data in image.items() if not other.startswith(prefix)}
        for damage in (
            Damage(name, start, end, b""),
            Damage(name, start, start, batch.raw),
            Damage(name, start, size, b""),
            Damage(name, start, size, bytes(size - start)),
            Damage(name, size, size, bytes(600)),
            Damage(name, size, size, rng.randbytes(100)),
        ):
            yield damage.apply(image)
    for name in rng.sample(sorted(image), 10):
        yield {other: data for other, data in image.items() if other != name}
        yield image | {name: image[name][: rng.randrange(len(image[name]) + 1)]}
    yield image | {LOG_START_CHECKPOINT: b"0\n1\nevents 0 9999\n"}


def start_and_stop(root: Path, resolver: ConfigResolver) -> dict[str, Any] | None:
    """Load the directory as the broker does, and return its offline and damaged logs, or None if that fails."""
    fs, clock, rng, config = PosixFileSystem(), SystemClock(), SeededRng(0), build_broker_config(resolver)
    with closing(LogManager(fs, clock, rng, [str(root)])) as logs:
        try:
            cluster_id = logs.open_dirs(config.node_id)
            directory = find_metadata_dir(fs, logs, config)
            metadata = open_metadata_log(fs, clock, rng, directory, cluster_id, config, logs.stats, logs.has_logs)
            with closing(metadata):
                image, _ = metadata.load()
            directory.mark_loaded(METADATA_LOG_KIND)
            logs.load_all(lambda tp: DynamicBrokerConfig(resolver, config.node_id).log_config(tp.topic, image))
        except (MetadataError, StorageError):
            return None
        if not directory.is_online:
            return None
        damage = [entry for log in logs.logs.values() for entry in log.damaged_ranges()]
        return {
            "offline": {str(tp) for tp in directory.offline_logs},
            "damaged logs": {Path(path).parent.name for path, _ in damage},
            "damaged bytes": {(os.path.relpath(path, root), kept.position) for path, kept in damage if kept.size},
        }


def check_prediction(before: Image, root: Path, resolver: ConfigResolver) -> list[Finding]:
    write_image(root, before)
    findings = LogDirVerifier(PosixFileSystem(), [str(root)], config=resolver).run().findings
    assert read_image(root) == before, "verify has changed a file"
    findings = [finding._replace(path=os.path.relpath(finding.path, root)) for finding in findings]
    assert all(finding.is_error for finding in findings if finding.action in HARMFUL_ACTIONS)

    def predicted(*actions: StartupAction) -> set[tuple[str, int | None]]:
        return {(finding.path, finding.position) for finding in findings if finding.action in actions}

    def logs_with(action: StartupAction) -> set[str]:
        return {path.partition("/")[0] for path, _ in predicted(action)}

    loaded, after = start_and_stop(root, resolver), read_image(root)
    assert (loaded is None) == bool(predicted(StartupAction.FAIL_BROKER)), findings
    if loaded is None:
        return findings
    assert loaded["offline"] == logs_with(StartupAction.FAIL_PARTITION), findings
    assert loaded["damaged logs"] == logs_with(StartupAction.KEEP), findings
    assert loaded["damaged bytes"] <= predicted(StartupAction.KEEP), findings
    for log in set(LOGS) - loaded["offline"]:
        segments = [name for name in sorted(before) if name.startswith(log) and name.endswith(".log")]
        if log == METADATA and after.keys().isdisjoint(segments):
            continue  # the log ended below its snapshot, and was replaced by an empty one
        cuts = [(name, len(after.get(name, b""))) for name in segments if len(after.get(name, b"")) < len(before[name])]
        removals = sorted(cut for cut in predicted(StartupAction.TRUNCATE, StartupAction.REMOVE) if cut[0] in segments)
        assert cuts[:1] == [cut for cut in removals if before[cut[0]]][:1], findings
        if any(name not in after for name, _ in cuts):
            assert log in logs_with(StartupAction.TRUNCATE), findings
        restored = {name for name in segments if not before[name].startswith(after.get(name, b""))}
        assert restored == {path for path, _ in predicted(StartupAction.RESTORE) if path in segments}, findings
        for finding in findings:
            if finding.path.startswith(log) and finding.path.endswith(("index", ".snapshot")):
                is_changed = before.get(finding.path) != after.get(finding.path)
                assert (finding.action in (StartupAction.REBUILD, StartupAction.REMOVE)) == is_changed, finding
    return findings


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(
    ("evidence", "sample_size"),
    [
        *((evidence, SAMPLE_SIZE) for evidence in FLUSH_EVIDENCE),
        *(pytest.param(evidence, None, marks=pytest.mark.full) for evidence in FLUSH_EVIDENCE),
    ],
)
@pytest.mark.usefixtures("no_fsync")
def test_prediction_matches_loading(
    images: dict[str, Image],
    evidence: str,
    sample_size: int | None,
    rng: random.Random,
    tmp_path: Path,
) -> None:
    root, image = tmp_path / "data", with_flush_evidence(images, evidence, rng)
    resolvers = [
        load_embedded_config({"log.dirs": str(root), **policy}).resolver
        for policy in ({}, {"log.flush.interval.messages": "1"}, {"log.flush.interval.ms": "1000"})
    ]
    errors = [finding.kind for finding in check_prediction(image, root, resolvers[0]) if finding.is_error]
    assert errors == ["checkpoint"] * (evidence == "high watermark")
    # A changed cluster or node id differs only from the broker's config.
    cases = [damage.apply(image) for damage in generate_damage(image, rng) if damage.name != "meta.properties"]
    cases += generate_file_damage(image, rng)
    # Few of the random cases cause a truncation, and only without a flush policy.
    last_segment = locate_batches(image, EVENTS)[-1][0]
    torn = image | {last_segment: image[last_segment] + b"torn"}
    actions = {finding.action for finding in check_prediction(torn, root, resolvers[0])}
    assert evidence == "clean" or StartupAction.TRUNCATE in actions
    for damaged in rng.sample(cases, sample_size or len(cases)):
        actions |= {finding.action for finding in check_prediction(damaged, root, rng.choice(resolvers))}
    assert sample_size or actions >= {*HARMFUL_ACTIONS, StartupAction.REBUILD, StartupAction.REMOVE} - {
        StartupAction.FAIL_PARTITION if evidence == "none" else None
    }
