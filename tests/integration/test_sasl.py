"""SASL logins on a running broker."""

import pytest

from tests.support.broker import BrokerFactory
from tests.support.sasl import LoginFailed, connect, sasl_properties


def test_plain(broker_factory: BrokerFactory) -> None:
    broker = broker_factory(start=False)
    broker.properties |= sasl_properties({"alice": "secret"})
    broker.start()
    with connect((broker.host, broker.port), "alice", "secret") as client:
        client.create_topic("t")
    with pytest.raises(LoginFailed):
        connect((broker.host, broker.port), "alice", "wrong")
