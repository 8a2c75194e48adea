"""The broker: the asynchronous shell around the protocol, storage and config packages."""

from odradek import _compiled

_compiled.activate()
