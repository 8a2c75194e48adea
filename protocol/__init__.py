"""Sans-I/O implementation of the Kafka wire protocol and record formats.

Importing this package enables the mypyc-compiled modules, if they are built and match their sources.
"""

from odradek import _compiled

_compiled.activate()
