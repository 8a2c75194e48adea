"""A session expires only after a silence that the observer has witnessed."""

from __future__ import annotations

from odradek.broker.cluster.database import Member
from odradek.broker.cluster.membership.manager import FailureDetector

VICTIM = Member(writer_id=7, node_id=1, heartbeat_counter=3, session_timeout_ms=6_000)


def first_expiry_s(observations: list[tuple[Member, int, float]]) -> float | None:
    detector = FailureDetector(max_gap_s=2)
    return next(
        (now_s for member, generation, now_s in observations if detector.observe([member], generation, now_s)), None
    )


def test_each_member_expires_after_its_own_timeout() -> None:
    assert first_expiry_s([(VICTIM, 1, now_s) for now_s in range(100, 120)]) == 106
    assert first_expiry_s([(VICTIM._replace(session_timeout_ms=9_000), 1, now_s) for now_s in range(100, 120)]) == 109


def test_heartbeat_restarts_the_count() -> None:
    assert first_expiry_s([(VICTIM._replace(heartbeat_counter=min(now_s, 5)), 1, now_s) for now_s in range(20)]) == 11


def test_reconnection_restarts_the_count() -> None:
    assert first_expiry_s([(VICTIM, 1 if now_s < 5 else 2, now_s) for now_s in range(20)]) == 11


def test_stall_of_the_observer_does_not_count() -> None:
    assert first_expiry_s([(VICTIM, 1, now_s) for now_s in (0, 1, 2, *range(60, 70))]) == 64
