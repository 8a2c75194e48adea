"""Memory limit detection from cgroup files."""

from __future__ import annotations

import pytest

from odradek._platform import memory_limit_bytes

GIB = 1 << 30
PHYSICAL_BYTES = 64 * GIB


def detect_limit(files: dict[str, str]) -> int:
    def read(path: str) -> str:
        if path not in files:
            raise FileNotFoundError(path)
        return files[path]

    return memory_limit_bytes(read, PHYSICAL_BYTES)


@pytest.mark.parametrize(
    ("expected", "files"),
    [
        (PHYSICAL_BYTES, {}),
        (PHYSICAL_BYTES, {"/proc/self/cgroup": "0::/\n"}),
        (2 * GIB, {"/proc/self/cgroup": "0::/\n", "/sys/fs/cgroup/memory.max": f"{2 * GIB}\n"}),
        (PHYSICAL_BYTES, {"/proc/self/cgroup": "0::/\n", "/sys/fs/cgroup/memory.max": "max\n"}),
        (
            GIB,
            {
                "/proc/self/cgroup": "0::/outer/inner\n",
                "/sys/fs/cgroup/outer/inner/memory.max": "max\n",
                "/sys/fs/cgroup/outer/memory.max": f"{GIB}\n",
            },
        ),
        (
            3 * GIB,
            {
                "/proc/self/cgroup": "9:name=systemd:/\n4:cpu,memory:/box\n0::/\n",
                "/sys/fs/cgroup/memory/box/memory.limit_in_bytes": f"{3 * GIB}\n",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n",
            },
        ),
        (PHYSICAL_BYTES, {"/proc/self/cgroup": "no group\n\n0::/\n", "/sys/fs/cgroup/memory.max": "?\n"}),
    ],
)
def test_lowest_limit_in_cgroup_hierarchy_applies(expected: int, files: dict[str, str]) -> None:
    assert detect_limit(files) == expected


def test_limit_is_detected_on_this_machine() -> None:
    assert memory_limit_bytes() > 1 << 20
