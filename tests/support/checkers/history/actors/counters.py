"""A client that changes ACLs and SCRAM credentials and produces consecutive numbers, and journals each as a counter.

The ACLs and the credentials belong to numbered users, who are alternately added and removed: {0}, {0, 1}, {1}, {1, 2}
and so on. Their counter is the sum of the lowest and the highest user. Every counter starts at -1.
"""

from __future__ import annotations

from confluent_kafka import KafkaException
from confluent_kafka import admin as api

from tests.support.checkers.history.actors.base import Actor, ActorOptions
from tests.support.checkers.history.clients.base import FatalClientError
from tests.support.checkers.history.gate import Breakpoints
from tests.support.checkers.history.logs import read_to_the_end
from tests.support.clients.stock.librdkafka import create_producer

NUMBERS_TOPIC = "numbers"
NUMBERS_PARTITION_COUNT = 2
MECHANISM = api.ScramMechanism.SCRAM_SHA_256


def _acl_fields(principal: str | None) -> tuple[object, ...]:
    resource = api.ResourceType.TOPIC, "secret", api.ResourcePatternType.LITERAL
    return *resource, principal, "*", api.AclOperation.READ, api.AclPermissionType.ALLOW


def _to_counter(users: list[int]) -> int:
    low, high = min(users, default=0), max(users, default=-1)
    assert high - low <= 1, f"these users never existed at the same time: {users}"
    return low + high


def read_counters(bootstrap: str) -> dict[str, int]:
    """Return the current values of the counters of CounterActor."""
    admin = api.AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
    acls = admin.describe_acls(api.AclBindingFilter(*_acl_fields(None))).result()
    partitions = [(NUMBERS_TOPIC, index) for index in range(NUMBERS_PARTITION_COUNT)]
    logs = read_to_the_end(bootstrap, partitions, is_committed=True)
    numbers = sorted(int(value) for log in logs for _, value in log.records)
    assert numbers == list(range(len(numbers))), f"the numbers are not consecutive: {numbers}"
    return {
        "acls": _to_counter([int(acl.principal.removeprefix("User:")) for acl in acls]),
        "credentials": _to_counter(list(map(int, admin.describe_user_scram_credentials().result()))),
        "numbers": len(numbers) - 1,
    }


class CounterActor(Actor):
    """Increments its counters in turn, with librdkafka."""

    def __init__(self, options: ActorOptions, breakpoints: Breakpoints) -> None:
        super().__init__(options, breakpoints)
        self._admin = api.AdminClient({"bootstrap.servers": options.bootstrap})
        self._producer = create_producer(options.bootstrap, enable_idempotence=True)
        self._counters = read_counters(options.bootstrap)

    def step(self) -> None:
        for name, change in (("numbers", self._produce), ("acls", self._set_acls), ("credentials", self._set_users)):
            number = self._counters[name] = self._counters[name] + 1
            self.journal.record_advance_request(name, number)
            try:
                change(number)
            except KafkaException as failure:
                raise FatalClientError(str(failure)) from failure
            self.journal.record_advance(name, number)
            self.sleep_random()

    def _produce(self, number: int) -> None:
        self._producer.produce(NUMBERS_TOPIC, str(number), partition=number % NUMBERS_PARTITION_COUNT)
        self._producer.flush()

    def _set_acls(self, number: int) -> None:
        if number % 2 or not number:
            futures = self._admin.create_acls([api.AclBinding(*_acl_fields(f"User:{(number + 1) // 2}"))])
        else:
            futures = self._admin.delete_acls([api.AclBindingFilter(*_acl_fields(f"User:{number // 2 - 1}"))])
        [future] = futures.values()
        future.result()

    def _set_users(self, number: int) -> None:
        if number % 2 or not number:
            info = api.ScramCredentialInfo(MECHANISM, 4096)
            change = api.UserScramCredentialUpsertion(str((number + 1) // 2), info, b"password")
        else:
            change = api.UserScramCredentialDeletion(str(number // 2 - 1), MECHANISM)
        self._admin.alter_user_scram_credentials([change])[change.user].result()

    def finish(self) -> None:
        """Nothing is in flight between steps."""
