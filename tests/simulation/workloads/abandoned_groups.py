"""Groups whose only member crashes. In a busy group, the next rebalance would hide a session that never expires."""

from __future__ import annotations

from contextlib import closing, suppress
from functools import partial

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, Client, Retriable, check_error
from tests.simulation.plugins import Workload
from tests.simulation.workloads.group_members import SESSION_PROPERTIES, ClassicMember, ConsumerMember, Group, Member
from tests.simulation.workloads.streams_members import StreamsMember

EXPIRATION_TIMEOUT_S = 60.0
"""Each load of a coordinator restarts the sessions, and partitions still move after the last fault."""
DESCRIBE_REQUESTS = {
    ClassicMember: ("describe_groups", 6, "groups"),
    ConsumerMember: ("consumer_group_describe", 0, "group_ids"),
    StreamsMember: ("streams_group_describe", 0, "group_ids"),
}
"""The API, its version and the field for the group ids."""


class AbandonedGroupsWorkload(Workload):
    name = "abandoned-groups"

    def draw_properties(self) -> dict[str, object]:
        return dict(SESSION_PROPERTIES)

    async def set_up(self) -> None:
        self._members: list[Member] = []

    async def run(self) -> None:
        while not self.scenario.is_ending:
            group = Group(f"abandoned-{len(self._members)}", partition_count=1, is_migrating=False, members=[])
            with closing(Client(self.simulation, group.name)) as client, suppress(Retriable):
                member = self.rng.choice(list(DESCRIBE_REQUESTS))(client, group, self.rng.choice((None, "static")))
                self._members.append(member)
                await member.heartbeat()
                if member.epoch > 0:
                    self.count("abandoned-groups: member joined")
            await self.think(3)

    async def verify(self) -> None:
        client = Client(self.simulation, f"{self.name} admin")

        async def check_removed(member: Member) -> None:
            name, (api, version, field) = member.group.name, DESCRIBE_REQUESTS[type(member)]
            connection = await client.coordinator(GROUP, name)
            [row] = (await connection.request(api, version, **{field: [name]})).groups
            check_error(row.error_code, COORDINATOR_ERRORS, f"{api} of {name}", expected=[ErrorCode.GROUP_ID_NOT_FOUND])
            if row.members:
                raise Retriable(f"the crashed member is still in {name}")

        deadline_s = self.simulation.now_s + EXPIRATION_TIMEOUT_S
        for member in self._members:
            await client.retry(partial(check_removed, member), timeout_s=deadline_s - self.simulation.now_s)
