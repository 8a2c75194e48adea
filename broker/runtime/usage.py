"""The type of a measurement."""

from odradek.storage.limits import ResourceLimit

Usage = tuple[ResourceLimit, int, str]
