"""Tests for reading the subscribed topics of a classic group."""

from odradek.broker.coordinator.group.consumer_protocol import MAX_SUBSCRIBED_TOPICS, parse_subscribed_topics
from odradek.protocol.stored.consumer_protocol import ConsumerProtocolSubscription
from odradek.protocol.stored.framing import encode_versioned


def subscription(topics, user_data=None):
    return encode_versioned(ConsumerProtocolSubscription(topics=topics, user_data=user_data), 0)


def test_members_with_the_same_topics_count_once():
    shared = [f"é{index}" for index in range(500)]
    members = [subscription([*shared, "ab"[index % 2]], b"%d" % index) for index in range(300)]
    assert parse_subscribed_topics(*members) == {*shared, "a", "b"}


def test_too_many_topics_are_not_decoded():
    assert parse_subscribed_topics(subscription(["t"] * MAX_SUBSCRIBED_TOPICS)) == {"t"}
    assert parse_subscribed_topics(subscription(["t"] * MAX_SUBSCRIBED_TOPICS), subscription(["u"])) is None
