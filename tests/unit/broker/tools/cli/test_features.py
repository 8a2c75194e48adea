"""`odradek features` against brokers whose levels or responses differ from those of a new Kafka 4.4 cluster."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from odradek.broker.tools.cli import features
from odradek.broker.tools.cli.errors import CommandError
from odradek.protocol.messages.api_versions import ApiVersionsResponse, FinalizedFeatureKey
from odradek.protocol.messages.update_features import UpdatableFeatureResult, UpdateFeaturesResponse


@pytest.fixture
def send(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace the client's `request` method."""
    request = Mock()
    monkeypatch.setattr(features, "open_client", lambda _: nullcontext(Mock(request=request)))
    return request


def test_error_of_one_feature_fails_the_command(send: Mock) -> None:
    result = UpdatableFeatureResult(feature="group.version", error_code=95, error_message="not supported")
    send.return_value = UpdateFeaturesResponse(error_message=None, results=[result])  # as before Kafka 4.0
    with pytest.raises(CommandError, match="not supported"):
        features.run(["upgrade", "--feature", "group.version=1"])


def test_downgrade_to_a_release_raises_no_feature(send: Mock) -> None:
    levels = {"metadata.version": 29, "group.version": 1, "share.version": 1, "transaction.version": 1}
    finalized = [FinalizedFeatureKey(name=name, max_version_level=level) for name, level in levels.items()]
    send.side_effect = [ApiVersionsResponse(finalized_features=finalized), UpdateFeaturesResponse()]
    assert features.run(["downgrade", "--release-version", "4.1"]) == 0
    requested = {update.feature: update.max_version_level for update in send.call_args.args[0].feature_updates}
    assert requested == {"metadata.version": 27, "group.version": 1, "share.version": 0, "streams.version": 0}
