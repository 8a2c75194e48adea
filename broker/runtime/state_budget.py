"""The memory budget for stored state, `odradek.state.memory.bytes` (docs/design/adr/0022-resource-limits.md).

A request calls `StateBudget.admit` before it creates state. Nothing reports a deletion. Instead, the budget measures
the state from time to time, so no expiry, failed write or leader change can make the usage drift. Loading is never
checked.

    usage   what happens
    80 %    The log and the console report what is growing.
    95 %    Idle transactional ids and producer ids expire early, until the usage is 90 %.
    100 %   Growth is rejected. Principals that have created little use a reserve of another 10 %.
            The state that running applications need may still grow to its GUARANTEED_FRACTIONS.

Only this module knows who has created what, and it stores nothing. State without a known creator, such as loaded state,
counts as created by the anonymous principal. A broker without authentication therefore keeps no entry per object.
"""

from __future__ import annotations

import asyncio
import enum
import heapq
import logging
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, Final, NamedTuple, TypeVar

from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.errors import ErrorCode, KafkaError

logger = logging.getLogger(__name__)

STATE_BUDGET_KEY: Final = "odradek.state.memory.bytes"

WARNING_FRACTION: Final = 0.8
EXPIRY_START_FRACTION: Final = 0.95
EXPIRY_END_FRACTION: Final = 0.9
MIN_EXPIRING_FRACTION: Final = 0.005
"""Ids of a kind that uses less of the budget do not expire early. Expiry would free little, and stop idle producers.

This must be below their GUARANTEED_FRACTIONS, so that idle ids cannot keep new ones out.
"""
RESERVE_FRACTION: Final = 0.1
RESERVE_SHARE: Final = 0.25
"""A principal may use this fraction of the reserve that the other principals have left."""
HEAVY_FRACTION: Final = 0.25
"""A principal that has filled this fraction of the budget with one kind of state gets no reserve for that kind."""

SCANNED_OBJECTS_PER_TICK: Final = 100_000
"""The average rate of measurements while the budget is nearly used up. This bounds their CPU time."""
FIXED_SCAN_COST: Final = 2_000
MAX_WRITE_TICKS: Final = 10
"""Admitted state may take this long to appear in a measurement, because it is written first."""
LOG_INTERVAL_MS: Final = 600_000
MAX_BUSY_WAIT_S: Final = 10.0

T = TypeVar("T")
StateKey = str | int
"""Names an object within its kind: a group id, transactional id, producer id, topic name or subject."""


class StateKind(enum.Enum):
    """A kind of stored state. The value is its name in logs, metrics and the console."""

    TOPICS = "topics"
    SEGMENTS = "segments"
    GROUPS = "groups"
    MEMBERS = "group members"
    OFFSETS = "offsets"
    TRANSACTIONAL_IDS = "transactional ids"
    OPEN_TRANSACTIONS = "open transactions"
    PRODUCER_IDS = "producer ids"
    SCHEMAS = "schemas"


GUARANTEED_FRACTIONS: Final = {
    StateKind.MEMBERS: 0.1,
    StateKind.OPEN_TRANSACTIONS: 0.05,
    StateKind.TRANSACTIONAL_IDS: 0.01,
    StateKind.PRODUCER_IDS: 0.02,
}
"""These kinds may always use a fraction of the budget, so that a leak does not stop running applications.

The ids are included because a producer needs them again after they have expired early.
"""
EXPIRING_KINDS: Final = (StateKind.TRANSACTIONAL_IDS, StateKind.PRODUCER_IDS)
"""The state that expires early. It may keep the budget nearly full without harm."""


class StateBudgetExceeded(KafkaError, code=ErrorCode.POLICY_VIOLATION):
    """The new state does not fit, and nothing can expire early."""


class StateBudgetBusy(StateBudgetExceeded, code=ErrorCode.COORDINATOR_LOAD_IN_PROGRESS):
    """The new state may fit after the next measurement and early expiry. Return an error that the client retries."""


class IdleId(NamedTuple):
    """A transactional id or producer id that may expire early."""

    key: StateKey
    last_used_ms: int
    size_bytes: int
    location: Any = None
    """Lets the source find the id again, such as its partition."""


class StateSource(NamedTuple):
    """A component that stores one kind of state. Its state may change between two items of an iterable.

    Attributes:
        measure: Yields keys with their estimated bytes. A key may occur several times.
        list_idle: Yields the ids that are not in a transaction and were last used before a time in epoch milliseconds.
            It may yield None for other ids, so that a long scan does not block the event loop.
        expire: Removes those of the given ids that still meet that condition, and returns their number. It must return
            within seconds, even if a disk or the database is silent.
    """

    kind: StateKind
    measure: Callable[[], Iterable[tuple[StateKey, int]]]
    list_idle: Callable[[int], Iterable[IdleId | None]] | None = None
    expire: Callable[[Sequence[IdleId], int], Awaitable[int]] | None = None


class GrowthReport(NamedTuple):
    """The kind of state that has grown most, its largest creator, and a sample of recent ids or client ids."""

    kind: StateKind
    principal: str
    samples: tuple[str, ...]
    can_expire: bool
    """Whether the usage is high only because of ids that can expire early."""


class _Account:
    """The objects of one kind that a principal has created or enlarged.

    Attributes:
        charges: The admitted bytes by the hash of the key, so that a deleted object's long key is freed immediately.
        missing: The charges whose objects did not exist at the previous purge.
    """

    def __init__(self) -> None:
        self.charges: Counter[int] = Counter()
        self.missing: set[int] = set()

    async def measure(self, sizes: dict[int, int], *, purge: bool) -> int:
        """Return the sum of the charges, each limited to the current size of its object."""
        total = 0
        async for key in sliced(list(self.charges)):
            if key in sizes:
                total += min(self.charges[key], sizes[key])
                self.missing.discard(key)
            elif purge and key in self.missing:
                self.missing.remove(key)
                del self.charges[key]
            elif purge:
                self.missing.add(key)
        return total


class KindUsage:
    """The usage of one kind of state.

    Attributes:
        created_bytes: The usage by principal.
        expired_count: The number of ids that have expired early.
        earlier_bytes: The usage with which a report compares the current one.
    """

    def __init__(self) -> None:
        self.created_bytes: Counter[str] = Counter()
        self.accounts: defaultdict[str, _Account] = defaultdict(_Account)
        self.samples: deque[str] = deque(maxlen=3)
        self.expired_count = 0
        self.earlier_bytes = 0

    @property
    def used_bytes(self) -> int:
        """The estimated memory."""
        return self.created_bytes.total()


class StateBudget:
    """Admits new state, measures the existing state, and expires idle ids when memory is scarce.

    Args:
        maximum: The budget in bytes. A negative value means no limit.

    Attributes:
        min_idle_ms: An id that was used more recently never expires early.
        sources: Everything that stores state.
    """

    def __init__(self, maximum: int = -1) -> None:
        self.limit = ResourceLimit(STATE_BUDGET_KEY, maximum)
        self.min_idle_ms = 900_000
        self.sources: list[StateSource] = []
        self.usage = {kind: KindUsage() for kind in StateKind}
        # What each principal had created when it first used the reserve.
        self._bytes_before_reserve: dict[str, int] = {}
        self._is_exhausted = False  # whether the latest check found too few idle ids
        self._rejected_bytes = 0  # the largest rejected growth since the latest check
        self._measured_bytes = 0
        self._scan_credit = SCANNED_OBJECTS_PER_TICK
        self._ticks_since_purge = 0
        self._is_stale = False
        self._check_requested = asyncio.Event()
        self._check_finished = asyncio.Event()
        self._check_lock = asyncio.Lock()
        self._logged_at_ms: dict[StateKind | int, int] = {}  # early expiry by kind, and the usage by log level

    # --- admission ---

    def admit(self, kind: StateKind, key: StateKey, size_bytes: int, principal: str, client_id: str = "") -> None:
        """Count the growth of an object if it fits. Growth that is not positive always fits.

        Args:
            client_id: Reported instead of a key that means nothing to an operator, such as a producer id.

        Raises:
            StateBudgetBusy: The growth does not fit yet.
            StateBudgetExceeded: The growth does not fit.
        """
        if size_bytes > 0:
            self.ensure_fits(kind, size_bytes, principal)
            self.charge(kind, key, size_bytes, principal, client_id)

    def ensure_fits(self, kind: StateKind, size_bytes: int, principal: str) -> None:
        """Like `admit`, but without counting the growth."""
        if size_bytes > 0 and size_bytes > self.available_bytes(kind, principal):
            raise self.reject(size_bytes, principal)

    def available_bytes(self, kind: StateKind, principal: str) -> int:
        """Return how much more state of a kind a principal may create, including its part of the reserve."""
        maximum = self.limit.maximum
        free, reserve = max(0, maximum - self.limit.used), maximum * RESERVE_FRACTION
        if free < (guaranteed := int(maximum * GUARANTEED_FRACTIONS.get(kind, 0))):
            free = max(free, guaranteed - self.usage[kind].used_bytes)
        if free >= reserve * RESERVE_SHARE or self.usage[kind].created_bytes[principal] >= maximum * HEAVY_FRACTION:
            return free
        taken = {
            name: min(self._count_created(name) - before, reserve * RESERVE_SHARE)
            for name, before in self._bytes_before_reserve.items()
        }
        own = taken.pop(principal, 0)
        return max(free, int((reserve - sum(max(0, size) for size in taken.values())) * RESERVE_SHARE - own))

    def charge(self, kind: StateKind, key: StateKey, size_bytes: int, principal: str, client_id: str = "") -> None:
        """Like `admit`, but for growth that is known to fit, or that cannot be rejected."""
        limit, usage = self.limit, self.usage[kind]
        limit.used += size_bytes
        if limit.used > limit.maximum and principal not in self._bytes_before_reserve:
            self._bytes_before_reserve[principal] = self._count_created(principal)
        usage.created_bytes[principal] += size_bytes
        if principal != ANONYMOUS_PRINCIPAL:
            usage.accounts[principal].charges[hash(key)] += size_bytes
            usage.accounts[principal].missing.discard(hash(key))
        if (sample := (client_id or str(key))[:100]) not in usage.samples:
            usage.samples.append(sample)
        if limit.used > limit.maximum * EXPIRY_START_FRACTION and not self._is_exhausted and self._is_filling_fast():
            self._request_check()

    def reject(self, size_bytes: int, principal: str) -> StateBudgetExceeded:
        """Return the error for growth that does not fit, and try to free memory for a retry."""
        if size_bytes <= self.limit.maximum:
            self._rejected_bytes = max(self._rejected_bytes, size_bytes)
            if not self._is_exhausted:
                self._request_check()
                return StateBudgetBusy(f"The broker is freeing memory within its budget {self.limit}; try again")
        self.limit.record_hit(principal)
        return StateBudgetExceeded(
            f"The request would exceed the broker's memory budget {self.limit}; delete unused state or raise it"
        )

    async def retry_while_busy(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat an operation after each check while it raises StateBudgetBusy, for clients that would not retry.

        Raises:
            StateBudgetBusy: The operation still raises it after MAX_BUSY_WAIT_S.
        """
        deadline_s = loop_time_s() + MAX_BUSY_WAIT_S
        while loop_time_s() < deadline_s:
            with suppress(StateBudgetBusy):
                return await attempt()
            with suppress(TimeoutError):
                async with timeout(MAX_BUSY_WAIT_S / 10):  # the check may have finished before the attempt returned
                    await self._check_finished.wait()
        return await attempt()

    def find_creator(self, kind: StateKind, key: StateKey) -> str:
        """Return the principal that has created most of an object, for growth that no request can be charged for."""
        charges = Counter({name: account.charges[hash(key)] for name, account in self.usage[kind].accounts.items()})
        return max(+charges, key=charges.__getitem__, default=ANONYMOUS_PRINCIPAL)

    def _count_created(self, principal: str) -> int:
        return sum(usage.created_bytes[principal] for usage in self.usage.values())

    # --- measurement ---

    def invalidate(self) -> None:
        """Measure soon, because much state has been loaded, moved or deleted, or the budget has changed."""
        self._is_stale, self._is_exhausted = True, False
        self._request_check()

    def tick(self) -> None:
        """Start a check if one is due. Call once per second. The more objects there are, the rarer are the checks."""
        limit = self.limit
        growth = limit.used - self._measured_bytes
        # Only clients that wait for a check, or will soon, justify the full rate. Final rejections can go on for days.
        is_urgent = (self._rejected_bytes and not self._is_exhausted) or self._is_filling_fast()
        is_wanted = is_urgent or self._is_stale or self._rejected_bytes
        is_active = is_wanted or growth or limit.used > limit.maximum * EXPIRY_START_FRACTION
        slowdown = 1 if is_urgent else 20 if is_active else 100
        self._scan_credit = min(self._scan_credit + SCANNED_OBJECTS_PER_TICK // slowdown, SCANNED_OBJECTS_PER_TICK)
        self._ticks_since_purge += 1
        if is_wanted or self._scan_credit == SCANNED_OBJECTS_PER_TICK:  # routine checks leave credit for a burst
            self._request_check()

    def _is_filling_fast(self) -> bool:
        """Return whether the growth since the latest measurement is a significant part of the free memory."""
        limit = self.limit
        return limit.used - self._measured_bytes > max((limit.maximum - limit.used) // 4, limit.maximum // 200)

    def _request_check(self) -> None:
        if self._scan_credit > 0:
            self._check_requested.set()

    async def wait_until_check_is_due(self) -> None:
        """Return when `tick` or a request needs a `check`."""
        await self._check_requested.wait()

    async def check(self, now_ms: int) -> None:
        """Measure the state, expire ids early if necessary, and log a high usage. `now_ms` is the wall-clock time."""
        async with self._check_lock:
            try:
                await self._check(now_ms)
            finally:
                self._check_requested.clear()
                self._check_finished.set()
                self._check_finished.clear()

    async def _check(self, now_ms: int) -> None:
        limit, rejected_bytes = self.limit, self._rejected_bytes
        self._is_stale, self._rejected_bytes = False, 0
        await self._measure()
        is_exhausted = not await self._can_free(limit.used + rejected_bytes - limit.maximum, now_ms)
        if is_exhausted:
            rejected_bytes = 0  # a request that cannot succeed must not cause any expiry
        if limit.used + rejected_bytes > limit.maximum * EXPIRY_START_FRACTION:
            needed_bytes = limit.used + rejected_bytes
            if await self._expire(needed_bytes - int(limit.maximum * EXPIRY_END_FRACTION), now_ms):
                await self._measure()
        self._is_exhausted = is_exhausted and not self._is_stale
        if limit.used <= limit.maximum:
            self._bytes_before_reserve.clear()
        self._log_usage(now_ms)

    async def _measure(self) -> None:
        self._scan_credit -= FIXED_SCAN_COST
        if purge := self._ticks_since_purge >= MAX_WRITE_TICKS:
            self._ticks_since_purge = 0
        for kind, usage in self.usage.items():
            before = usage.created_bytes.copy()
            measured = await self._measure_kind(kind, purge=purge)
            usage.created_bytes = usage.created_bytes - before + measured  # keeps what was admitted meanwhile
            self.limit.used += measured.total() - before.total()
        self._measured_bytes = self.limit.used

    async def _measure_kind(self, kind: StateKind, *, purge: bool) -> Counter[str]:
        accounts = dict(self.usage[kind].accounts)
        sizes: defaultdict[int, int] = defaultdict(int)
        remaining, sources = 0, [source for source in self.sources if source.kind is kind]
        async for key, size in sliced(chain.from_iterable(source.measure() for source in sources)):
            self._scan_credit -= 1
            remaining += size
            if accounts:
                sizes[hash(key)] += size
        created: Counter[str] = Counter()
        async for principal, account in sliced(accounts.items()):
            created[principal] = min(await account.measure(sizes, purge=purge), remaining)
            remaining -= created[principal]
            if not account.charges:
                del self.usage[kind].accounts[principal]
        created[ANONYMOUS_PRINCIPAL] = remaining
        return created

    # --- early expiry ---

    def _is_worth_expiring(self, kind: StateKind) -> bool:
        return self.usage[kind].used_bytes >= self.limit.maximum * MIN_EXPIRING_FRACTION

    async def _can_free(self, wanted_bytes: int, now_ms: int) -> bool:
        """Return whether enough ids are idle. If their expiry fails, the next check repeats it."""
        for source in self.sources:
            if wanted_bytes > 0 and source.list_idle is not None and self._is_worth_expiring(source.kind):
                async for idle in sliced(source.list_idle(now_ms - self.min_idle_ms)):
                    if idle is not None and (wanted_bytes := wanted_bytes - idle.size_bytes) <= 0:
                        break
        return wanted_bytes <= 0

    async def _expire(self, wanted_bytes: int, now_ms: int) -> int:
        """Expire idle ids, and return their number."""
        used_before_ms, total = now_ms - self.min_idle_ms, 0
        for source, ids in (await self._select_idle_ids(wanted_bytes, used_before_ms)).items():
            assert source.expire is not None
            count = await source.expire(ids, used_before_ms)
            total += count
            self.usage[source.kind].expired_count += count
            if count and self._is_log_due(source.kind, now_ms):
                logger.warning(
                    "expired idle ids early at the memory budget %s kind=%r count=%d total=%d min_idle_s=%d",
                    self.limit,
                    source.kind.value,
                    count,
                    self.usage[source.kind].expired_count,
                    (now_ms - max(idle.last_used_ms for idle in ids)) // 1000,
                )
        return total

    async def _select_idle_ids(self, wanted_bytes: int, used_before_ms: int) -> dict[StateSource, list[IdleId]]:
        """Select the longest-idle ids of the principal that has created the most, then those of the next one."""
        heap: list[tuple[int, int, int, StateSource, IdleId]] = []  # its first entry is the one to expire last
        selected_bytes = sequence = 0
        anonymous_bytes = self._count_created(ANONYMOUS_PRINCIPAL)
        for source in self.sources:
            if source.list_idle is None or not self._is_worth_expiring(source.kind):
                continue
            creator_bytes: dict[int, int] = {}
            async for principal, account in sliced(list(self.usage[source.kind].accounts.items())):
                creator_bytes.update(dict.fromkeys(account.charges, self._count_created(principal)))
            async for idle in sliced(source.list_idle(used_before_ms)):
                if idle is None:
                    continue
                sequence += 1
                weight = creator_bytes.get(hash(idle.key), anonymous_bytes)
                heapq.heappush(heap, (weight, -idle.last_used_ms, -sequence, source, idle))
                selected_bytes += idle.size_bytes
                while selected_bytes - heap[0][-1].size_bytes >= wanted_bytes:
                    selected_bytes -= heapq.heappop(heap)[-1].size_bytes
        selected: defaultdict[StateSource, list[IdleId]] = defaultdict(list)
        async for *_, source, idle in sliced(heap):
            selected[source].append(idle)
        return selected

    # --- reports ---

    @property
    def lasting_bytes(self) -> int:
        """The memory of the state that never expires early."""
        return sum(usage.used_bytes for kind, usage in self.usage.items() if kind not in EXPIRING_KINDS)

    def report_growth(self) -> GrowthReport | None:
        """Return the kind that has grown most since half of the budget was used, or None if the usage is below 80 %."""
        if self._measured_bytes < self.limit.maximum * WARNING_FRACTION:
            return None
        can_expire = self.lasting_bytes < self.limit.maximum * WARNING_FRACTION
        kind, usage = max(
            (item for item in self.usage.items() if can_expire or item[0] not in EXPIRING_KINDS),
            key=lambda item: (item[1].used_bytes - item[1].earlier_bytes, item[1].used_bytes),
        )
        principal = max(usage.created_bytes, key=usage.created_bytes.__getitem__, default=ANONYMOUS_PRINCIPAL)
        return GrowthReport(kind, principal, tuple(usage.samples), can_expire)

    def _log_usage(self, now_ms: int) -> None:
        if not self.limit.is_half_used:
            for usage in self.usage.values():
                usage.earlier_bytes = usage.used_bytes
        if (report := self.report_growth()) is None:
            return
        if report.can_expire and not self._is_exhausted:
            level, advice = logging.INFO, "idle ids will expire early unless you"
        else:
            level, advice = logging.WARNING, "delete unused state, fix the application or"
        if self._is_log_due(level, now_ms):
            logger.log(
                level,
                "stored state is filling its memory budget; %s raise %s used_percent=%d "
                "growing=%r bytes=%d principal=%.200r samples=%r",
                advice,
                self.limit,
                100 * self.limit.used // max(1, self.limit.maximum),
                report.kind.value,
                self.usage[report.kind].used_bytes,
                report.principal,
                list(report.samples),
            )

    def _is_log_due(self, subject: StateKind | int, now_ms: int) -> bool:
        if subject in self._logged_at_ms and abs(now_ms - self._logged_at_ms[subject]) < LOG_INTERVAL_MS:
            return False
        self._logged_at_ms[subject] = now_ms
        return True
