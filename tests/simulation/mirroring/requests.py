"""The requests of the mirror workloads. Every function retries."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from logging import DEBUG
from typing import Any, NamedTuple

from odradek.broker.client.connection_state import decode_response, encode_request
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_mirror import AlterMirrorRequest, MirrorConfigEntry, MirrorOperation
from odradek.protocol.messages.describe_mirrors import DescribeMirrorsRequest, MirrorPartitionStatus
from tests.simulation.client import GROUP, LEADER_ERRORS, Client, Retriable, check_error
from tests.simulation.workloads.committed_offsets import RETRIABLE_ERRORS
from tests.simulation.workloads.coordinators import TOPIC_RESOURCE
from tests.simulation.workloads.ledger import EARLIEST
from tests.simulation.workloads.records import fetch, list_offset
from tests.support.checkers.history.model import Partition
from tests.support.formats import batches
from tests.support.formats.batches import Batch

MIRROR = "standby"
ADMIN_ERRORS = LEADER_ERRORS | {ErrorCode.NOT_CONTROLLER}
ADMIN_TIMEOUT_S = 30.0


class CommittedOffset(NamedTuple):
    offset: int
    metadata: str


async def _request(client: Client, message: Any) -> Any:
    """Make one attempt. Only the broker's codec has these messages."""
    payload, decode = encode_request(message, 0, 0, client.name), partial(decode_response, message.API_KEY, 0)
    connection = await client.any_broker()
    return await connection.exchange(message.API_KEY.name.lower(), bytes(payload), decode, ADMIN_TIMEOUT_S)


async def alter_mirror(client: Client, operation: MirrorOperation, configs: Mapping[str, object] | None = None) -> None:
    """Only the creation must succeed. Any other operation may meet a state to which it does not apply.

    The caller must check the outcome.
    """
    entries = [MirrorConfigEntry(name=key, value=str(value)) for key, value in (configs or {}).items()]
    expected = () if operation is MirrorOperation.CREATE else (ErrorCode.INVALID_REQUEST,)

    async def attempt() -> None:
        response = await _request(client, AlterMirrorRequest(name=MIRROR, operation=operation, configs=entries))
        client.simulation.timeline.record(client.name, f"{operation.name}: {response}")
        check_error(response.error_code, ADMIN_ERRORS, f"{operation.name} ({response})", expected=expected)

    await client.retry(attempt)


async def describe_mirror(client: Client) -> dict[Partition, MirrorPartitionStatus]:
    async def attempt() -> dict[Partition, MirrorPartitionStatus]:
        response = await _request(client, DescribeMirrorsRequest())
        check_error(response.error_code, ADMIN_ERRORS, f"DescribeMirrors ({response.error_message})")
        if not response.mirrors or not (mirror := response.mirrors[0]).partitions:
            raise Retriable("the mirror has no topics")
        rows = [f"{row.topic}-{row.partition} {row.state} {row.end_offset} {row.error}" for row in mirror.partitions]
        client.simulation.timeline.record(client.name, f"{rows} errors={mirror.errors} notes={mirror.notes}", DEBUG)
        return {(row.topic, row.partition): row for row in mirror.partitions}

    return await client.retry(attempt)


async def enable_tiering(client: Client, topic: str) -> None:
    configs = {"remote.storage.enable": "true", "local.retention.ms": "2000"}
    rows = [{"name": key, "config_operation": 0, "value": value} for key, value in configs.items()]
    resource = {"resource_type": TOPIC_RESOURCE, "resource_name": topic, "configs": rows}

    async def attempt() -> None:
        response = await (await client.any_broker()).request("incremental_alter_configs", 1, resources=[resource])
        check_error(response.responses[0].error_code, ADMIN_ERRORS, f"AlterConfigs ({response})")

    await client.retry(attempt)


async def find_offset(client: Client, partition: Partition, timestamp: int) -> int:
    return await client.retry(partial(list_offset, client, partition, timestamp))


async def read_batches(client: Client, partition: Partition, offset: int = 0) -> list[Batch]:
    """Return the batches from an offset, or from the log start if that is higher, to the high watermark."""
    found: list[Batch] = []
    read = partial(fetch, client, partition, is_committed=False, expected=[ErrorCode.OFFSET_OUT_OF_RANGE])
    while True:
        fetched = await client.retry(partial(read, offset, max_wait_ms=500))
        if fetched.row.error_code:
            if (start_offset := await find_offset(client, partition, EARLIEST)) <= offset:
                return found
            found, offset = [], start_offset
            continue
        found += batches.parse(fetched.row.records or b"")
        if (offset := fetched.next_offset) >= fetched.row.high_watermark:
            return found


def build_commit(group: str, partition: Partition, committed: CommittedOffset) -> dict[str, Any]:
    """Return the fields of OffsetCommit or TxnOffsetCommit."""
    row = {"committed_offset": committed.offset, "committed_metadata": committed.metadata}
    return {
        "group_id": group,
        "topics": [{"name": partition[0], "partitions": [{"partition_index": partition[1], **row}]}],
    }


async def commit(client: Client, group: str, partition: Partition, committed: CommittedOffset, **member: Any) -> None:
    async def attempt() -> None:
        connection = await client.coordinator(GROUP, group)
        response = await connection.request("offset_commit", 8, **build_commit(group, partition, committed), **member)
        check_error(response.topics[0].partitions[0].error_code, RETRIABLE_ERRORS, f"OffsetCommit of {group}")

    await client.retry(attempt)


async def fetch_offsets(client: Client, group: str) -> dict[Partition, CommittedOffset]:
    async def attempt() -> dict[Partition, CommittedOffset]:
        connection, groups = await client.coordinator(GROUP, group), [{"group_id": group, "topics": None}]
        [result] = (await connection.request("offset_fetch", 8, groups=groups, require_stable=True)).groups
        rows = {(topic.name, row.partition_index): row for topic in result.topics for row in topic.partitions}
        for each in (result, *rows.values()):
            check_error(each.error_code, RETRIABLE_ERRORS, f"OffsetFetch of {group}")
        return {partition: CommittedOffset(row.committed_offset, row.metadata) for partition, row in rows.items()}

    return await client.retry(attempt)


async def join_group(client: Client, group: str) -> dict[str, Any]:
    """Add a member that stays for half an hour without heartbeats, and return its fields for `commit`."""

    async def attempt() -> dict[str, Any]:
        connection = await client.coordinator(GROUP, group)
        values = {"session_timeout_ms": 1_800_000, "rebalance_timeout_ms": 1_000, "protocol_type": "consumer"}
        protocols = [{"name": "range", "metadata": b"\0\0\0\0\0\1\0\5plain\0\0\0\0"}]
        joined = await connection.request("join_group", 3, group_id=group, member_id="", protocols=protocols, **values)
        check_error(joined.error_code, RETRIABLE_ERRORS, f"JoinGroup of {group}")
        member = {"member_id": joined.member_id, "generation_id": joined.generation_id}
        synced = await connection.request("sync_group", 2, group_id=group, assignments=[], **member)
        check_error(synced.error_code, (), f"SyncGroup of {group}")
        return {"member_id": joined.member_id, "generation_id_or_member_epoch": joined.generation_id}

    return await client.retry(attempt)
