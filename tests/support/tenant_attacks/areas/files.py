"""Attacks on the file descriptors of a broker that has few of them."""

from tests.support.broker import BrokerProcess
from tests.support.raw_client import fetch_row, fetch_values, produce_values
from tests.support.tenant_attacks.deployment import Tenant
from tests.support.tenant_attacks.neighbour import build_batch
from tests.support.tenant_attacks.registry import Area

MAX_OPEN_FILES = 400


def limit_open_files(node: BrokerProcess) -> None:
    command = ["sh", "-c", f'ulimit -n {MAX_OPEN_FILES} && exec "$@"', "sh", *node.command()]
    node.command = lambda: command


AREA = Area(configure=limit_open_files)


@AREA.attack("pinned.files")
def leave_fetches_unread(attacker: Tenant, maximum: int) -> None:
    count = 2 * maximum  # a file counts once the cache of open segments has evicted it
    client, topic, batch = attacker.connect(), attacker.create_topic(count), build_batch(bytes(70_000))
    client.request("produce", 9, **produce_values(topic, dict.fromkeys(range(count), batch)))
    for first in range(0, count, 4):
        rows = [fetch_row((first + index) % count, 0) for index in range(count)]
        _, frame = client.frame("fetch", 11, **fetch_values([{"topic": topic, "partitions": rows}], version=11))
        attacker.send_unread(frame * 10)
