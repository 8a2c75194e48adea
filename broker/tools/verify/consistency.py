"""Reports committed offsets beyond the log end, and open transactions that no coordinator is going to end."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import closing

from odradek.broker.coordinator.consistency import StoredOffsets, TransactionHistory
from odradek.broker.coordinator.runtime.interfaces import Replayable
from odradek.broker.coordinator.runtime.loader import LOAD_RECORDS_PER_STEP, ShardReplayer
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.tools.files import list_files, open_segment, read_batch
from odradek.broker.tools.verify.context import LogCheckContext, LogCheckResult
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.broker.tools.verify.startup import load_log
from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.errors import RecordsError
from odradek.storage.env.fs import FileSystem
from odradek.storage.segment.damage import iter_segment
from odradek.storage.segment.log_file import BatchView
from odradek.storage.segment.names import CONSUMER_OFFSETS_TOPIC, LOG_SUFFIX, TRANSACTION_STATE_TOPIC
from odradek.storage.types import TopicPartition


def check_consistency(
    fs: FileSystem,
    image: MetadataImage,
    contexts: Sequence[LogCheckContext],
    results: Mapping[str, LogCheckResult],
    findings: FindingCollector,
) -> None:
    """Compare the intact logs among `contexts`, whose `results` are keyed by directory. Neither condition is damage."""
    current = {each.tp: each for each in contexts if not each.is_future and each.topic_id is not None}
    logs = {tp: log for tp, each in current.items() if (log := results[each.directory].surviving)}
    for tp in logs:
        if tp.topic == CONSUMER_OFFSETS_TOPIC and _replay(fs, current[tp], stored := StoredOffsets()):
            try:
                offsets = stored.decode()
            except ProtocolError:  # the other checks report it
                continue
            for key, committed, _ in offsets.list_effective():
                consumed = TopicPartition(key.topic, key.partition)
                if (log := logs.get(consumed)) and log.ends_before(committed):
                    text = f"group {key.group_id!r} has offset {committed.offset}, but the log ends at {log.end_offset}"
                    findings.add_info("group-offset", current[consumed].directory, text)
    transactions = [each for log in logs.values() for each in log.transactions]
    if transactions and (topic := image.topics_by_name.get(TRANSACTION_STATE_TOPIC)):
        history = TransactionHistory(transactions)
        state_partitions = (TopicPartition(topic.name, index) for index in range(len(topic.partitions)))
        if all(tp in logs and _replay(fs, current[tp], history) for tp in state_partitions):
            for each in transactions:
                if not history.is_known(each):
                    text = f"the transaction of producer {each.producer_id} at offset {each.first_offset} is hanging"
                    findings.add_info("hanging-transaction", current[each.tp].directory, text)


def _replay(fs: FileSystem, context: LogCheckContext, target: Replayable) -> bool:
    """Replay the log that startup would recover. Return False if it is unreadable, which the other checks report."""
    replayer = ShardReplayer(target, LOAD_RECORDS_PER_STEP)
    try:
        with closing((outcome := load_log(fs, context)).overlay) as overlay:
            for base_offset, path in list_files(overlay, context.directory, LOG_SUFFIX).items():
                with closing(open_segment(overlay, path)) as log:
                    for item in iter_segment(log, base_offset):
                        if not isinstance(item, BatchView) or (data := read_batch(log, item).data) is None:
                            return False
                        if item.last_offset >= outcome.offsets.start:
                            deque(replayer.replay(bytes(data)), maxlen=0)
    except (OSError, ProtocolError, RecordsError):
        return False
    return True
