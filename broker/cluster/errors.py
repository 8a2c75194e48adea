"""Errors of cluster mode. No message contains the database password."""

from __future__ import annotations

from odradek.broker.metadata.errors import ControllerClosed
from odradek.broker.runtime.errors import BrokerStopping, OperationalError


class ClusterError(OperationalError):
    """Base class. Raised directly for a misconfiguration, which retrying cannot fix."""


class DatabaseUnavailable(ClusterError):
    """A call to PostgreSQL did not complete. It may have been committed, or may still be."""


class WriterFenced(ClusterError, BrokerStopping):
    """This broker's registration has ended, so it can change nothing until it registers again."""


class DatabaseRegressed(ClusterError, BrokerStopping):
    """Committed rows have vanished, as after the promotion of an asynchronous standby or the restore of a backup."""


class DatabaseOutdated(ClusterError):
    """The object store has changes that the database lacks."""


class DatabaseReplaced(DatabaseOutdated):
    """A restore has given the object store to another database."""


class ControllerStopped(ControllerClosed, BrokerStopping):
    """The shared controller has stopped, for a reason that has been reported and that ends the broker."""


class PreconditionFailed(ClusterError):
    """A change was rejected as a whole, because the rows that it was planned from have changed."""
