"""The short scenarios find bugs that are planted in the simulation's process."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from odradek.broker.api.fetch.sessions import FetchSession
from odradek.broker.cluster.catalog import merge
from tests.simulation.runner import REAL_TIMEOUT_S
from tests.simulation.scenario import SHORT_DURATION_S, Options

pytestmark = [pytest.mark.external, pytest.mark.pure, pytest.mark.timeout(REAL_TIMEOUT_S + 120)]


def drop_aborted_transactions_in_merges() -> None:
    original = merge._plan_output
    merge._plan_output = lambda partition, plan, data, aborted_txns: original(partition, plan, data, b"")


def stay_idle_after_a_seek() -> None:
    original = FetchSession._update_topic

    def update_topic(session: FetchSession, *arguments: object) -> None:
        session.activate = lambda cached: None
        original(session, *arguments)
        del session.activate

    FetchSession._update_topic = update_topic


BUGS = [
    (drop_aborted_transactions_in_merges, "merges", "hides aborted records"),
    (stay_idle_after_a_seek, "fetch-sessions", "fetch session .* is stuck"),
]


@pytest.mark.parametrize(("plant", "focus", "violation"), [pytest.param(*bug, id=bug[0].__name__) for bug in BUGS])
def test_a_planted_bug_is_found(
    find_bug: Callable[..., None], plant: Callable[[], None], focus: str, violation: str
) -> None:
    find_bug(plant, Options(duration_s=SHORT_DURATION_S, focuses=[focus]), violation)
