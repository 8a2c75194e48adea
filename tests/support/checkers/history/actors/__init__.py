"""The clients of the randomized workload, by name."""

from __future__ import annotations

from tests.support.checkers.history.actors.base import Actor, ActorOptions
from tests.support.checkers.history.actors.counters import CounterActor
from tests.support.checkers.history.actors.librdkafka import (
    GroupConsumer,
    IdempotentProducer,
    TransactionalProducer,
    TransformActor,
)
from tests.support.checkers.history.actors.python_clients import (
    AioConsumer,
    AioProducer,
    PythonConsumer,
    PythonProducer,
)
from tests.support.checkers.history.actors.raw import NonIdempotentProducer, TxnV2Actor

ACTORS: dict[str, type[Actor]] = {
    "plain": NonIdempotentProducer,
    "implicit": TxnV2Actor,
    "once": IdempotentProducer,
    "transactions": TransactionalProducer,
    "consumer": GroupConsumer,
    "transform": TransformActor,
    "counters": CounterActor,
    "kafka-python-once": PythonProducer,
    "kafka-python-consumer": PythonConsumer,
    "aiokafka-transactions": AioProducer,
    "aiokafka-consumer": AioConsumer,
}

__all__ = ["ACTORS", "Actor", "ActorOptions"]
