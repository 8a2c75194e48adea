"""The client's side of an incremental fetch session (KIP-227), without I/O."""

from odradek.broker.mirror.partition import MirrorPartition
from odradek.config.constants import INT_MAX
from odradek.protocol.messages.fetch import (
    FetchableTopicResponse,
    FetchRequest,
    FetchResponse,
    FetchTopic,
    ForgottenTopic,
)

_Key = tuple[str, int]


class FetchSessionHandler:
    """The partitions that are fetched from one leader. An incremental request costs nothing for the idle ones.

    Attributes:
        partitions: In the order of a full request, in which those that were served last come last.
    """

    def __init__(self) -> None:
        self.partitions: dict[_Key, MirrorPartition] = {}
        self._id = self._epoch = 0
        self._names: dict[bytes, str] = {}
        self._sent: dict[_Key, MirrorPartition] = {}
        self._changed: dict[_Key, MirrorPartition] = {}
        self._removed: dict[_Key, MirrorPartition] = {}

    def put(self, partition: MirrorPartition) -> None:
        """Add a partition, or note that its fetch offset has changed."""
        self.partitions.pop(partition.tp, None)
        self.partitions[partition.tp] = self._changed[partition.tp] = partition

    def remove(self, partition: MirrorPartition) -> None:
        """Remove a partition. Its part of a response in flight is ignored, even if it is added again."""
        del self.partitions[partition.tp]
        self._changed.pop(partition.tp, None)
        if self._sent.pop(partition.tp, None):
            self._removed[partition.tp] = partition

    def reset(self) -> None:
        """Make the next request a full one, which replaces the session."""
        self._epoch = 0

    def fill(self, request: FetchRequest) -> None:
        """Set the session and the partitions of the next request."""
        request.session_id, request.session_epoch = self._id, self._epoch
        if not self._epoch:
            self._changed, self._sent, self._removed, self._names = dict(self.partitions), {}, {}, {}
        changed, self._changed = self._changed, {}
        for key, partition in changed.items():
            if key in self._removed:  # the leader must forget it first, or it would not report its offsets again
                self._changed[key] = partition
                request.max_wait_ms = 0
                continue
            topic = partition.topic
            if not request.topics or request.topics[-1].topic != topic.name:
                request.topics.append(FetchTopic(topic=topic.name, topic_id=topic.source_topic_id))
                self._names[topic.source_topic_id] = topic.name
            request.topics[-1].partitions.append(partition.build_fetch())
            if key not in self._sent and self._epoch:
                request.max_wait_ms = 0
            self._sent[key] = partition
        request.forgotten_topics_data = [
            ForgottenTopic(topic=name, topic_id=partition.topic.source_topic_id, partitions=[index])
            for (name, index), partition in self._removed.items()
        ]
        self._removed = {}

    def on_response(self, response: FetchResponse) -> None:
        """Advance the session. If the leader has refused or evicted it, the next request asks for a new one."""
        self._id = response.session_id
        self._epoch = self._epoch % INT_MAX + 1 if self._id and not response.error_code else 0

    def find(self, topic: FetchableTopicResponse, index: int) -> MirrorPartition | None:
        """Return the partition to which a part of the latest response applies, if any."""
        return self._sent.get((topic.topic or self._names.get(topic.topic_id, ""), index))

    def is_current(self, partition: MirrorPartition) -> bool:
        """Return whether the latest response still applies to a partition."""
        return self._sent.get(partition.tp) is partition
