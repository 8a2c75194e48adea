"""The operations of the control API, which convert between JSON and the methods of the fixture.

The signature of an operation defines its input: positional parameters are path segments, and keyword-only parameters
are the fields of the body or, for GET, of the query. A test compares the signatures with openapi.yaml, which describes
the operations. They block, and run in threads.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Literal

from odradek.testing._dev.broker import DevBroker
from odradek.testing._messages import WAIT_TIMEOUT_S
from odradek.testing.faults import Fault
from odradek.testing.records import Record

Json = dict[str, Any]


class ControlError(Exception):
    """Rejects a request with a status other than 400, for which operations raise ValueError."""

    def __init__(self, status: HTTPStatus, message: str) -> None:
        super().__init__(message)
        self.status = status


class Operations:
    """The state of the control API. See ROUTES for the path of each method."""

    def __init__(self, broker: DevBroker) -> None:
        self.broker = broker
        self._faults: dict[str, Fault] = {}  # includes removed faults, whose counts stay readable until a reset
        self._last_fault_id = 0

    def get_status(self) -> Json:
        broker, is_running = self.broker, self.broker.is_running
        return {
            "running": is_running,
            "bootstrap_servers": broker.advertised_address,
            "console_url": broker.http_url if is_running else "",
            "schema_registry_url": broker.schema_registry_url if is_running else "",
            "now_ms": broker.now_ms,
        }

    def get_openapi(self) -> str:
        return Path(__file__).with_name("openapi.yaml").read_text()

    def get_log(self) -> str:
        return self.broker.log_text

    # --- lifecycle and clock; the response to an operation without a result is the status ---

    def stop(self) -> None:
        self.broker.stop()

    def crash(self) -> None:
        self.broker.kill()

    def start(self) -> None:
        if not self.broker.is_running:
            self.broker.start()

    def restart(self) -> None:
        if self.broker.is_running:
            self.broker.stop()
        self.broker.start()

    def reset(self) -> None:
        self._faults = {}
        self.broker.reset()

    def set_advertised_address(self, *, address: str) -> None:
        self.broker.set_advertised_address(address)

    def advance_clock(self, *, seconds: float) -> None:
        self.broker.advance_clock(seconds)

    # --- faults ---

    def add_fault(
        self,
        *,
        type: Literal["error", "delay", "disconnect", "drop_response"],
        api: str,
        error: str | int | None = None,
        delay_s: float | None = None,
        topic: str | None = None,
        partition: int | None = None,
        group: str | None = None,
        client_id: str | None = None,
        nth: int | None = None,
        times: int | None = None,
    ) -> Json:
        inject = partial(getattr(self.broker.faults, type), api)
        for owner, name, value in (("error", "error", error), ("delay", "delay_s", delay_s)):
            if (type == owner) != (value is not None):
                raise ValueError(f"{name} is required for the type {owner}, and is invalid for other types")
            if value is not None:
                inject = partial(inject, value)
        limit = {} if times is None else {"times": times}  # the default depends on nth
        fault = inject(topic=topic, partition=partition, group=group, client_id=client_id, nth=nth, **limit)
        self._last_fault_id += 1
        self._faults[str(self._last_fault_id)] = fault
        return self.get_fault(str(self._last_fault_id))

    def list_faults(self) -> Json:
        return {"faults": [self.get_fault(fault_id) for fault_id in list(self._faults)]}

    def get_fault(self, id: str, *, at_least: int = 0, timeout_s: float = WAIT_TIMEOUT_S) -> Json:
        fault = self._find_fault(id)
        fault.wait(at_least, timeout_s=timeout_s)
        fields = {name: value for name, value in fault._rule._asdict().items() if value is not None}
        del fields["counter_path"]
        is_active = not fault._is_removed and fault.count != fault._rule.times
        return {"id": int(id), "type": fields.pop("action"), **fields, "count": fault.count, "active": is_active}

    def remove_fault(self, id: str) -> Json:
        self._find_fault(id).remove()
        return self.get_fault(id)

    def clear_faults(self) -> Json:
        self.broker.faults.clear()
        return self.list_faults()

    def _find_fault(self, fault_id: str) -> Fault:
        if (fault := self._faults.get(fault_id)) is None:
            raise ControlError(HTTPStatus.NOT_FOUND, f"fault {fault_id} does not exist; GET /faults lists them")
        return fault

    # --- topics and records ---

    def create_topic(
        self,
        *,
        name: str,
        partitions: int | None = None,
        replication_factor: int | None = None,
        config: Json | None = None,
    ) -> None:
        self.broker.create_topic(name, partitions, replication_factor=replication_factor, config=config)

    def produce(self, topic: str, *, records: list[Any], use_schema: bool = False) -> Json:
        from odradek.broker.client.record_json import record_from_json  # slow to import

        parsed = []
        for index, document in enumerate(records):
            try:
                key, value, headers, timestamp_ms, partition = record_from_json(document)
            except ValueError as error:
                raise ValueError(f"records[{index}]: {error}") from None
            if use_schema:
                value = self.broker.encode(f"{topic}-value", document["value"])
            parsed.append(Record(value, key=key, headers=headers, partition=partition, timestamp_ms=timestamp_ms))
        return {"records": [_format_record(topic, record) for record in self.broker.produce(topic, *parsed)]}

    def read(
        self,
        topic: str,
        *,
        at_least: int = 0,
        timeout_s: float = WAIT_TIMEOUT_S,
        uncommitted: bool = False,
        use_schema: bool = False,
    ) -> Json:
        records = self.broker.read(topic, at_least=at_least, timeout_s=timeout_s, uncommitted=uncommitted)
        documents = [_format_record(topic, record) for record in records]
        if use_schema:
            for document, value in zip(documents, self.broker.decode_values(records), strict=True):
                document["value"] = value
        return {"records": documents}

    def run_retention(self, topic: str) -> None:
        self.broker.run_retention(topic)

    def run_compaction(self, topic: str) -> None:
        self.broker.run_compaction(topic)

    # --- groups ---

    def list_members(self, group: str, *, count: int | None = None, timeout_s: float = WAIT_TIMEOUT_S) -> Json:
        return {
            "members": list(map(vars, self.broker.wait_for_stable_group(group, members=count, timeout_s=timeout_s)))
        }

    def expire_member(self, group: str, *, member: str | None = None) -> Json:
        return {"members": list(map(vars, self.broker.expire_member(group, member)))}

    def list_offsets(self, group: str, *, caught_up_on: str | None = None, timeout_s: float = WAIT_TIMEOUT_S) -> Json:
        if caught_up_on is not None:
            self.broker.wait_for_group(group, caught_up_on, timeout_s=timeout_s)
        offsets = sorted(self.broker.committed_offsets(group).items())
        return {"offsets": [{"topic": topic, "partition": index, "offset": at} for (topic, index), at in offsets]}


ROUTES: dict[str, dict[str, Callable[..., Json | str | None]]] = {
    "/": {"GET": Operations.get_status},
    "/openapi.yaml": {"GET": Operations.get_openapi},
    "/log": {"GET": Operations.get_log},
    "/stop": {"POST": Operations.stop},
    "/crash": {"POST": Operations.crash},
    "/start": {"POST": Operations.start},
    "/restart": {"POST": Operations.restart},
    "/reset": {"POST": Operations.reset},
    "/advertised-address": {"POST": Operations.set_advertised_address},
    "/clock/advance": {"POST": Operations.advance_clock},
    "/faults": {"GET": Operations.list_faults, "POST": Operations.add_fault, "DELETE": Operations.clear_faults},
    "/faults/{id}": {"GET": Operations.get_fault, "DELETE": Operations.remove_fault},
    "/topics": {"POST": Operations.create_topic},
    "/topics/{topic}/records": {"GET": Operations.read, "POST": Operations.produce},
    "/topics/{topic}/retention": {"POST": Operations.run_retention},
    "/topics/{topic}/compaction": {"POST": Operations.run_compaction},
    "/groups/{group}/members": {"GET": Operations.list_members},
    "/groups/{group}/expire-member": {"POST": Operations.expire_member},
    "/groups/{group}/offsets": {"GET": Operations.list_offsets},
}


def _format_record(topic: str, record: Record) -> Json:
    from odradek.broker.client.record_json import bytes_to_json

    return {
        "topic": topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": record.timestamp_ms,
        "key": bytes_to_json(record.key),
        "value": bytes_to_json(record.value),
        "headers": [[name, bytes_to_json(value)] for name, value in record.headers],
    }
