"""Applies to the log of an undeleted topic what only the metadata has recorded."""

from __future__ import annotations

import logging
from typing import Final

from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.retained_topics import Deletion
from odradek.broker.partition.errors import PartitionError
from odradek.broker.partition.partition import Partition, TransactionMarker
from odradek.storage.errors import StorageError

logger: Final = logging.getLogger(__name__)


def find_next_deletion(partition: Partition, producer_id: int, image: MetadataImage) -> Deletion | None:
    """Return the first deletion of an undeleted partition after a producer's latest record, if there was one.

    A transaction's first record would not do: once it is deleted, the leader epochs no longer show when it was written.
    """
    retained, log = image.retained_topics.get(partition.topic_id), partition.log
    producer = log.producers[producer_id]
    offset = max(producer.last_offset, producer.current_txn_first_offset)
    deletions = retained.deletions if retained else ()
    return next((each for each in deletions if offset < log.end_offset_for_epoch(each.leader_epoch)[1]), None)


def complete_undeletion(partition: Partition, image: MetadataImage) -> None:
    """Restore the log start offset, and end the transactions that have ended since the deletion.

    Call it before the partition takes an append, or a producer's next transaction would continue the one from before
    the deletion. It is idempotent, and does nothing for other topics. Errors are left to the next call.
    """
    retained, log = image.retained_topics.get(partition.topic_id), partition.log
    if retained is None or not partition.is_leader or partition.admission.is_replacing_log or log.is_closed:
        return
    if start_offset := retained.log_start_offsets.get(partition.tp.partition):
        partition.increment_log_start_offset(min(start_offset, log.high_watermark))
    if log.disk.queue is not None and not log.disk.queue.is_on_loop:
        return  # startup cannot append yet, so `DeletedTopicManager.complete_undeletions` ends the transactions
    for producer in log.transactions.list_open() if retained.markers else ():
        deletion = find_next_deletion(partition, producer.producer_id, image)
        if deletion and (marker := retained.markers.get((deletion.leader_epoch, producer.producer_id))):
            try:
                partition.append_marker(TransactionMarker(producer.producer_id, *marker))
            except (PartitionError, StorageError) as error:
                logger.debug("cannot end a transaction of an undeleted topic partition=%s reason=%s", log.tp, error)
            else:
                partition.acknowledgement.request_sync(log.log_end_offset)
