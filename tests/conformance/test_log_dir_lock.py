"""Apache Kafka and Odradek respect each other's log directory lock."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerProcess, BrokerStartupError, KafkaProcess
from tests.support.clients.raw_client import RawClient
from tests.support.faults.disk import fetch_record_values
from tests.support.formats import batches

pytestmark = pytest.mark.jvm


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(
    ("owner_class", "contender_class", "message"),
    [(KafkaProcess, BrokerProcess, "another process"), (BrokerProcess, KafkaProcess, "Failed to acquire lock")],
    ids=["locked-by-kafka", "locked-by-odradek"],
)
def test_broker_does_not_start_on_a_locked_log_dir(
    tmp_path: Path, owner_class: type[BrokerProcess], contender_class: type[BrokerProcess], message: str
) -> None:
    properties = {"log.dirs": str(tmp_path / "data")}
    with (
        closing(owner_class(tmp_path / "owner", properties)) as owner,
        closing(contender_class(tmp_path / "contender", properties)) as contender,
    ):
        owner.start()
        with RawClient((owner.host, owner.port)) as client:
            client.create_topic("events")
            client.append("events", batches.from_values("before"))

            with pytest.raises(BrokerStartupError, match="exited with status 1"):
                contender.start()
            assert message in contender.log_text()

            client.append("events", batches.from_values("after"))
            assert fetch_record_values(client, "events") == [b"before", b"after"]
