"""Records in columns, so that the producer and its readers need few Python calls per record."""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from typing import Any, NamedTuple

Headers = Sequence[tuple[str, bytes | None]]


class RecordColumns(NamedTuple):
    """Records to produce. Each column has one item per record.

    Attributes:
        line_numbers: The positions in the caller's input, for error messages.
        timestamps: Epoch milliseconds. None stands for the current time.
        partitions: None leaves the choice to the partitioner.
    """

    line_numbers: Sequence[int]
    values: Sequence[bytes | None]
    keys: Sequence[bytes | None]
    headers: Sequence[Headers | None]
    timestamps: Sequence[int | None]
    partitions: Sequence[int | None]

    @classmethod
    def from_values(cls, values: Sequence[bytes | None], first_line_number: int = 1) -> RecordColumns:
        """Return records on consecutive lines that have only a value."""
        nulls = [None] * len(values)
        return cls(range(first_line_number, first_line_number + len(values)), values, nulls, nulls, nulls, nulls)

    @property
    def record_count(self) -> int:
        """The length of each column."""
        return len(self.values)

    def slice(self, start: int, end: int | None = None) -> RecordColumns:
        """Return a range of the records."""
        columns: list[Any] = [column[start:end] for column in self]
        return RecordColumns(*columns)

    def select(self, indexes: Sequence[int]) -> RecordColumns:
        """Return the records at some indexes, in that order."""
        if len(indexes) < 2:  # itemgetter would not return a tuple
            return self.slice(indexes[0], indexes[0] + 1) if indexes else self.slice(0, 0)
        return RecordColumns(*map(itemgetter(*indexes), self))
