"""Client libraries adapted to a common consume-transform-produce interface."""

from __future__ import annotations

from tests.support.checkers.history.clients.aio import AioClient
from tests.support.checkers.history.clients.base import TransformClient
from tests.support.checkers.history.clients.confluent import ConfluentClient
from tests.support.checkers.history.clients.kafka_python import KafkaPythonClient
from tests.support.checkers.history.clients.raw import RawTransformClient

CLIENTS: dict[str, type[TransformClient]] = {
    "confluent": ConfluentClient,
    "aiokafka": AioClient,
    "kafka-python": KafkaPythonClient,
    "raw": RawTransformClient,
}
