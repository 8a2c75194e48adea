"""The on-disk log in Kafka's format. Synchronous, over an injected file system and clock."""

from odradek import _compiled

_compiled.activate()
