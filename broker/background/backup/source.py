"""The components that a backup reads."""

from typing import NamedTuple

from odradek.broker.metadata.controller.base import Controller
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.executors import Executors
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import Clock, Rng
from odradek.storage.env.posix import PosixFileSystem


class BackupSource(NamedTuple):
    """The parts of a single node. `object_store_url` is empty unless tiered storage is enabled."""

    node_id: int
    object_store_url: str
    controller: Controller
    partitions: PartitionManager
    logs: LogManager
    posix: PosixFileSystem
    executors: Executors
    clock: Clock
    rng: Rng
