"""The allowlist of `thread_ownership`: objects that a worker thread may modify although it did not create them.

Before adding an entry, consider returning a result that the event loop applies.
"""

UNCHECKED_PACKAGES = ("odradek.broker.client.", "odradek.broker.tools.")
"""These run outside the broker's event loop, or use one of their own."""

COMPILED_STATE = {
    "Connection",
    "OpenSegmentCache",
    "Partition",
    "PartitionLog",
    "PartitionManager",
    "RequestDispatcher",
}
"""The compiled classes whose methods a worker may not call."""

HANDED_OVER = {
    # Plans. The event loop does not use one while it runs.
    "Append.validation",
    "BatchUpload",
    "DirectWrite",
    "FlushPlan",
    "JournalFile",
    "JournalReplay",
    "LoadProgress",
    "PendingBatchSearch",
    "RecordTimestampLookup",
    "ScramClient",
    "SegmentCheck",
    "SegmentDeletion",
    "SegmentHydration",
    "SegmentSwap",
    "TimestampSearch",
    "TlsSession",
    "TxnIndexChecker",  # part of a SegmentCheck, whose compiled steps have no frames for EXCLUSIVE_ACCESS
    "_Checksums",
    "_Entry",
    "_IndexCollector",
    "_Pack",
    "_StagedFile",
    # Created by a worker, but without a constructor in which the check could see that.
    "TlsContext",
    "_CheckedObject",
    "_SameSchemeRedirectHandler",
}
"""Classes, with their subclasses, or single attributes that belong to one worker at a time."""

THREAD_SAFE = {
    "ServerContext._used",  # pyOpenSSL only ever sets it to True
    # The file system, which has its own locks and threads (ADR 23).
    "AlignedBufferPool",
    "Disk",
    "IoQueue",
    "IoTracker",
    "LogDir._handle",
    "LogDir._lock",
    "PosixDirHandle",
    "PosixFile",
    "PosixLock",
    "QueuedFile",
    "_Batch",
    "_Operation",
    # Single appends and removals, by the thread of an isolated disk and by the purge.
    "LogDeletionQueue._postponed_renames",
    # Guarded by locks.
    "FirstFlushes",
    "WritebackPlan._failure",
    "HeldDir",
    "HeldFiles",
    "LogDir._last_checkpoints",
    "LogDir._stored_checkpoints",
    "RecentLogHandler",
    "SchemaProcess",
}
"""Classes, with their subclasses, or single attributes that are designed for several threads."""

_STORAGE = "odradek.storage."
_SEGMENT_FILES = tuple(
    f"{_STORAGE}segment.{name}." for name in ("damage", "direct_io", "indexes", "log_file", "recovery", "scan")
)
_ONE_SEGMENT = (*_SEGMENT_FILES, f"{_STORAGE}segment.segment.", f"{_STORAGE}segment.txn_index.")
_ONE_LOG = (
    *_ONE_SEGMENT,
    *(f"{_STORAGE}{name}." for name in ("delivery", "limits", "log", "producers", "segment.local_log", "stats")),
)

EXCLUSIVE_ACCESS = {
    # Startup and shutdown, while the event loop serves only health checks and progress.
    "StorageComponents.lock_dirs.<locals>.open_dirs": (_STORAGE,),
    "DiskStallMonitor.run_startup_step.<locals>.run": (_STORAGE, "odradek.broker.partition."),
    "LogDirLoader.discover_logs": (f"{_STORAGE}dirs.loader.", f"{_STORAGE}dirs.log_dir."),
    "LogDirLoader.mark_in_use": (f"{_STORAGE}dirs.loader.", f"{_STORAGE}dirs.log_dir."),
    "LogDirLoader._run_replay_step": (f"{_STORAGE}dirs.loader.",),
    "LogDirLoader.run_worker": (f"{_STORAGE}dirs.loader.",),
    "LogDirCloser.run_worker": (f"{_STORAGE}dirs.loader.", f"{_STORAGE}segment.", *_ONE_LOG),
    # A future log, between `FutureLog.begin_step` and `end_step`.
    "_run_step": _ONE_LOG,
    # Plans that open their own files, or write a segment that is not in a log yet.
    "SegmentCheck.run_step": (*_SEGMENT_FILES, f"{_STORAGE}log.txn_rescan."),
    "FileUpload.close": _SEGMENT_FILES,
    "FileUpload.open": _SEGMENT_FILES,
    "BatchUpload.read": _SEGMENT_FILES,
    "RangeUpload.locate": _SEGMENT_FILES,
    "SegmentHydration.add_chunk": _ONE_SEGMENT,
    "SegmentHydration.add_index": _ONE_SEGMENT,
    "SegmentHydration.discard": _ONE_SEGMENT,
    "SegmentHydration.finish": _ONE_SEGMENT,
    # Guarded by a lock.
    "FsyncMetrics.run": ("odradek.broker.runtime.instruments.Histogram",),
    # Counts with single increments and decrements.
    "PosixFile.close": (f"{_STORAGE}limits.",),
    "PosixFile.unpin": (f"{_STORAGE}limits.",),
}
"""For each function, the prefixes of the qualified class names whose objects it may change.

A compiled function has no stack frame, so its entry applies only with ODRADEK_PURE=1.
"""
