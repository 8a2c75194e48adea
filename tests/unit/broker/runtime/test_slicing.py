"""Iteration that does not block the event loop."""

import weakref

from odradek.broker.runtime.slicing import iter_snapshot


def test_snapshot_releases_each_item_in_turn() -> None:
    items = [{0}, {1}]
    first, second = map(weakref.ref, items)
    snapshot = iter_snapshot(items)
    items.clear()
    assert next(snapshot) == {0}
    assert (first(), second()) == (None, {1})
    assert list(snapshot) == [{1}]
