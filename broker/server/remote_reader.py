"""Construction of the reader of remote segments, for tiered storage and for cluster mode."""

from __future__ import annotations

from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.dynamic_config import DynamicConfigCache
from odradek.broker.remote.cache import CacheDisks, PackCache
from odradek.broker.remote.reader import RemoteLogReader
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.remote.store import ObjectStore
from odradek.broker.server.components import RuntimeComponents, StorageComponents
from odradek.config.builders import build_remote_reader_config
from odradek.config.views import RemoteReaderConfig


def create_remote_reader(
    runtime: RuntimeComponents,
    storage: StorageComponents,
    controller: Controller,
    store: ObjectStore,
    stats: RemoteStats,
    packs: PackCache | None = None,
) -> RemoteLogReader:
    """Return a reader that caches in the log directories."""
    get_dynamic_config = DynamicConfigCache(runtime.dynamic_config, controller.get_image, build_remote_reader_config)

    def get_config() -> RemoteReaderConfig:
        """Limit the cache to a step of the disk budget, so that it does not displace records that have no copy."""
        config = get_dynamic_config()
        for log_dir in storage.logs.online_dirs():
            if (budget := log_dir.disk.budget) is not None and 0 < budget.step_bytes < config.cache_bytes:
                config = config._replace(cache_bytes=budget.step_bytes)
        return config

    return RemoteLogReader(
        store=store,
        disks=CacheDisks(
            fs=runtime.environment.create_file_system(pinned_files=runtime.limits.pinned_files),
            online_dirs=storage.logs.online_dirs,
            spare_bytes=storage.log_dir_monitor.spare_bytes,
            executors=runtime.executors,
        ),
        packs=packs or PackCache(),
        executors=runtime.executors,
        config=get_config,
        stats=stats,
        limits=runtime.limits,
        now_ms=runtime.clock.now_ms,
    )
