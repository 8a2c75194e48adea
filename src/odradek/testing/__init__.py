"""Run a broker or a cluster inside an application or test suite.

Example:
    from odradek.testing import EmbeddedBroker

    with EmbeddedBroker() as broker:
        producer = KafkaProducer(bootstrap_servers=broker.bootstrap_servers)
"""

from importlib import import_module
from typing import TYPE_CHECKING

__all__ = [
    "BrokerFailed",
    "ClientSettings",
    "EmbeddedBroker",
    "EmbeddedCluster",
    "EmbeddedKafka",
    "Fault",
    "Faults",
    "GroupMember",
    "Record",
    "Topic",
]
_MODULES = ("records", "faults", "base", "embedded", "cluster")

if TYPE_CHECKING:
    from odradek.testing._messages import BrokerFailed
    from odradek.testing.base import EmbeddedKafka
    from odradek.testing.cluster import EmbeddedCluster
    from odradek.testing.embedded import EmbeddedBroker
    from odradek.testing.faults import Fault, Faults
    from odradek.testing.records import GroupMember, Record, Topic
    from odradek.testing.security import ClientSettings
else:
    # Import lazily: every pytest run loads this package for the plugin, even if no test uses a broker.
    def __getattr__(name):
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        modules = (import_module(f"{__name__}.{module}") for module in _MODULES)
        return next(getattr(module, name) for module in modules if hasattr(module, name))

    def __dir__():
        return [*globals(), *__all__]
