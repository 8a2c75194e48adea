"""Loads the crc32c C extension without importing its package.

On import, the package scans installed distributions for its version and imports a benchmark CLI, which takes about 10%
of the broker's startup time.
"""

from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from typing import Protocol

_EXTENSION = "_crc32c"


class Checksum(Protocol):
    """Signature of the CRC-32C function."""

    def __call__(self, data: bytes | bytearray | memoryview, value: int = 0, gil_release_mode: int = -1, /) -> int:
        """Return the CRC of `data`, continuing from the running CRC `value`.

        The GIL is released for 32 KiB or more, unless `gil_release_mode` is 0.
        """
        ...


def _load_extension() -> Checksum:
    package = find_spec("crc32c")
    spec = PathFinder.find_spec(_EXTENSION, package.submodule_search_locations) if package else None
    if spec is None or spec.loader is None:
        from crc32c import crc32c as packaged  # unexpected package layout: use the slower import

        return packaged
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    function: Checksum = module.crc32c
    return function


crc32c = _load_extension()
