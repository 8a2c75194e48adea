"""Sans-I/O implementation of the Kafka wire protocol and record formats."""

from odradek import _compiled

_compiled.activate()
