"""Odradek: a Kafka-compatible broker without the JVM.

The public API is `odradek.testing`. All other modules are internal and may change in any release.
"""

from odradek._version import VERSION as __version__

__all__ = ["__version__"]
