"""Compares the objects in a store with the catalog of a stopped broker."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from odradek.broker.remote.store import ObjectStore
from odradek.broker.tools.files import FileBatch
from odradek.broker.tools.inventory import (
    DAMAGE,
    DATA_CONCURRENCY,
    Inventory,
    Progress,
    StoredSegment,
    check_section,
    fetch_chunk,
    for_each,
    list_store,
    load_manifest,
    read_descriptor,
    read_owner,
)
from odradek.broker.tools.verify.catalog import RemoteTier
from odradek.broker.tools.verify.context import LogContentType
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.broker.tools.verify.records import RecordChecker
from odradek.protocol.records.batch import MAGIC_V2
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.errors import CorruptRemoteObject
from odradek.storage.remote import layout
from odradek.storage.remote.catalog_log import was_issued
from odradek.storage.remote.chunks import SegmentIndex
from odradek.storage.remote.metadata import ObjectRange, RemoteSegment
from odradek.storage.segment.log_file import has_valid_crc, parse_header_any_magic


@dataclass(kw_only=True)
class ObjectStoreVerifier:
    """Checks an object store without writing to it.

    Attributes:
        store: The store.
        tier: What the log directories expect of it.
        topics: Topics to check. Empty means all.
        download: Whether to download and check all batches too.
        progress: Creates a progress bar.
        findings: Receives the results, whose paths are object URLs.
    """

    store: ObjectStore
    tier: RemoteTier
    topics: Collection[str]
    download: bool
    progress: Progress
    findings: FindingCollector

    async def run(self) -> list[RemoteSegment]:
        """Run all checks, and return the checked segments.

        Raises:
            RemoteStorageError: The store cannot be read.
        """
        inventory = await list_store(self.store)
        segments = [segment for segment in self.tier.segments if self._is_selected(segment.partition.topic)]
        if not self.tier.segments and await self.store.get_owner() is None:
            return []  # the broker has not reached the store yet
        if (owner := await read_owner(self.store, inventory)) != self.tier.cluster_id:
            description = f"the store belongs to cluster {owner}, not to {self.tier.cluster_id}"
            self.findings.add_error("remote-owner", self._url(layout.CLUSTER_KEY), description)
            return []
        stored_by_stem = {stored.stem: stored for stored in inventory.segments}

        async def check(segment: RemoteSegment) -> None:
            stem = layout.segment_key(segment, "")
            try:
                await self._check_segment(segment, stored_by_stem.get(stem))
            except (*DAMAGE, CorruptBatch) as error:
                description = f"offsets {segment.base_offset} to {segment.end_offset - 1}: {error}"
                self.findings.add_error("remote-segment", self._url(stem), description)

        await for_each(segments, check, DATA_CONCURRENCY, self.progress("verifying remote segments", len(segments)))
        topics = {(segment.partition.topic, segment.partition.topic_id) for segment in segments}
        await for_each(topics, self._check_descriptor, DATA_CONCURRENCY, self.progress("verifying topics", len(topics)))
        self._report_unlisted(inventory)
        return segments

    def _is_selected(self, topic: str) -> bool:
        return not self.topics or topic in self.topics

    def _url(self, key: str) -> str:
        return f"{self.store.url.rstrip('/')}/{key}"

    async def _check_descriptor(self, topic: tuple[str, bytes]) -> None:
        try:
            await read_descriptor(self.store, *topic, self.tier.cluster_id)
        except DAMAGE as error:
            self.findings.add_error("remote-descriptor", self._url(layout.topic_descriptor_key(*topic)), str(error))

    async def _check_segment(self, segment: RemoteSegment, stored: StoredSegment | None) -> None:
        """Raise one of DAMAGE, or CorruptBatch, at the first difference between the objects and the catalog entry."""
        if stored is None:
            raise CorruptRemoteObject("all three objects are missing")
        await load_manifest(self.store, stored, self.tier.cluster_id)
        damage, manifest, stored.manifest = stored.find_damage(), stored.manifest, None
        if damage or manifest is None:
            raise CorruptRemoteObject(damage)
        if manifest.segment != segment:
            raise CorruptRemoteObject("the manifest differs from the catalog entry")
        location = ObjectRange(stored.stem + layout.INDEXES_SUFFIX, 0, stored.sizes[layout.INDEXES_SUFFIX])
        indexes = bytes(await self.store.get_range(location))
        for name, (position, size, _) in manifest.sections.items():
            check_section(manifest, name, indexes[position : position + size])
        _, position, size = layout.read_index_range(segment)
        index = SegmentIndex(segment, memoryview(indexes)[position : position + size])
        if self.download:
            await self._check_batches(segment, index, self._url(stored.stem + layout.LOG_SUFFIX))

    async def _check_batches(self, segment: RemoteSegment, index: SegmentIndex, url: str) -> None:
        findings = FindingCollector()
        records, next_offset = RecordChecker(url, LogContentType.USER_DATA, findings), segment.base_offset
        for number in range(index.chunk_count):
            data, start = await fetch_chunk(self.store, index, number), 0
            end_offset = min(index.end_offsets[number], segment.end_offset)
            while start < len(data):
                header, position = parse_header_any_magic(data, start), index.positions[number] + start
                batch = data[start : start + header.size_bytes]
                if len(batch) < header.size_bytes or not has_valid_crc(header, batch):
                    raise CorruptBatch(f"the batch at byte {position} does not match its checksum")
                first_offset = header.base_offset if header.magic == MAGIC_V2 else header.last_offset
                if not next_offset <= first_offset <= header.last_offset < end_offset:
                    raise CorruptBatch(f"the batch at byte {position} has the unexpected offset {first_offset}")
                if records.check(FileBatch(position, header, batch)) is None:
                    raise CorruptBatch(f"the batch at byte {position} is invalid: {findings.to_list()[-1].description}")
                start, next_offset = start + header.size_bytes, header.next_offset

    def _report_unlisted(self, inventory: Inventory) -> None:
        catalog = self.tier.catalog
        for stored in inventory.segments:
            segment_id = stored.key.segment_id
            if self._is_selected(stored.key.partition.topic) and segment_id not in catalog.readable_ids:
                if segment_id in catalog.garbage or was_issued(catalog.writers, segment_id):
                    self.findings.add_info("remote-orphan", self._url(stored.stem), "the segment is no longer in use")
                else:
                    self.findings.add_info("remote-unknown", self._url(stored.stem), "the catalog has no such segment")
        for key in () if self.topics else inventory.other_keys:
            self.findings.add_info("remote-unknown", self._url(key), "unknown object")
