"""Parallel test workers are allocated disjoint ports."""

from __future__ import annotations

import pytest

from tests.support.runner import ports


def allocate_ports(worker: str | None, count: int, monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Allocate ports as a new xdist worker would, or as a serial run if `worker` is None."""
    monkeypatch.setattr(ports, "_handed_out", 0)
    for name, value in (("PYTEST_XDIST_WORKER", worker), ("PYTEST_XDIST_WORKER_COUNT", "3")):
        monkeypatch.delenv(name, raising=False) if worker is None else monkeypatch.setenv(name, value or "")
    return {ports.free_port() for _ in range(count)}


def test_workers_get_disjoint_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    allocated = [allocate_ports(worker, 1500, monkeypatch) for worker in ("gw0", "gw1", "gw2")]
    assert len(set.union(*allocated)) == 4500
    assert all(ports.FIRST_PORT <= port < ports.FIRST_PORT + ports.PORT_COUNT for port in set.union(*allocated))


def test_serial_run_uses_whole_port_range(monkeypatch: pytest.MonkeyPatch) -> None:
    # Compare remainders instead of exact ports, because other processes may be using some ports.
    assert len({port % 3 for port in allocate_ports(None, 100, monkeypatch)}) == 3
