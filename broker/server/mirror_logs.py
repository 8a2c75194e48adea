"""Wiring of the logs of mirror topics."""

from odradek.broker.background.mirror.log import MirrorLogs
from odradek.broker.server.components import RuntimeComponents
from odradek.broker.server.mode import BrokerMode


def create_mirror_logs(runtime: RuntimeComponents, mode: BrokerMode) -> MirrorLogs:
    """Return the writer of this broker's mirror partitions."""
    return MirrorLogs(mode.storage.partitions)
