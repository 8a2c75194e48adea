"""Reads the tables of metric names that public dashboards query."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

DIRECTORY = Path(__file__).resolve().parent
SERVED = ("yes", "rule", "no")
FAMILIES = ("jmx", "kafka_exporter", "process", "jvm", "zookeeper", "host", "other")


class PublicName(NamedTuple):
    """A metric name, its labels, the dashboards that query it, and whether Odradek exports it."""

    metric: str
    labels: tuple[str, ...]
    family: str
    served: str
    dashboards: tuple[str, ...]
    reason: str


def _rows(name: str) -> Iterator[list[str]]:
    """Return the rows after the header, skipping # comments."""
    lines = (DIRECTORY / name).read_text(encoding="utf-8").splitlines()
    _, *rows = (line.split("\t") for line in lines if not line.startswith("#"))
    return iter(rows)


def _split_list(text: str) -> tuple[str, ...]:
    return () if text == "-" else tuple(text.split(","))


NAMES = tuple(
    PublicName(metric, _split_list(labels), family, served, _split_list(boards), reason)
    for metric, labels, family, served, boards, reason in _rows("public_names.tsv")
)
# Ids of the surveyed dashboards and rule files.
SOURCES = frozenset(row[0] for row in _rows("public_dashboards.tsv"))
