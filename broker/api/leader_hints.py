"""Current-leader hints for clients with stale metadata (KIP-951)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.errors import FencedLeaderEpoch, NotLeader


class LeaderHints:
    """Supplies the `current_leader` and `node_endpoints` fields of Produce and Fetch responses."""

    def __init__(self, image: Callable[[], MetadataImage]) -> None:
        self._image = image

    def get_current_leader(self, topic: str | None, partition: int, failure: Exception) -> tuple[int, int] | None:
        """Return (leader id, leader epoch) if `failure` indicates stale leader metadata, otherwise None."""
        if topic is None or not isinstance(failure, (NotLeader, FencedLeaderEpoch)):
            return None
        topic_image = self._image().topics_by_name.get(topic)
        if topic_image is None or partition >= len(topic_image.partitions):
            return None
        partition_image = topic_image.partitions[partition]
        return partition_image.leader, partition_image.leader_epoch

    def build_node_endpoints(self, leader_ids: set[int], endpoint_type: Any, context: RequestContext) -> list[Any]:
        """Build an `endpoint_type` struct for each leader, using its address on the request's listener."""
        structs = []
        for node_id in sorted(leader_ids):
            broker = self._image().brokers.get(node_id)
            for endpoint in broker.endpoints if broker is not None else ():
                if broker is not None and endpoint.name == context.listener.name:
                    structs.append(
                        endpoint_type(node_id=node_id, host=endpoint.host, port=endpoint.port, rack=broker.rack)
                    )
        return structs
