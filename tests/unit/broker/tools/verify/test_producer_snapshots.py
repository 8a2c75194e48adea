"""Verify compares the open transaction in a producer snapshot with that in the log."""

from unittest.mock import Mock

import pytest

from odradek.broker.tools.verify import producers
from odradek.broker.tools.verify.context import LogCheckContext
from odradek.protocol.records.batch import TRANSACTIONAL_BIT, BatchHeader
from odradek.storage.log.loader import LoadParameters
from odradek.storage.producers.state import ProducerStateManager
from odradek.storage.types import TopicPartition


@pytest.mark.parametrize(
    ("snapshot_txn_offset", "is_open_in_log", "log_start_offset", "is_error"),
    [
        pytest.param(10, True, 10, False, id="open in both"),
        pytest.param(-1, False, 10, False, id="open in neither"),
        pytest.param(-1, True, 10, True, id="open only in the log"),
        pytest.param(10, False, 10, True, id="open only in the snapshot"),
        pytest.param(0, True, 10, False, id="first batch removed by retention"),
        pytest.param(11, True, 11, False, id="first record below the log start offset"),
    ],
)
def test_open_transaction_must_match(
    monkeypatch: pytest.MonkeyPatch,
    snapshot_txn_offset: int,
    is_open_in_log: bool,
    log_start_offset: int,
    is_error: bool,
) -> None:
    header = BatchHeader(*[0] * 13)._replace(
        base_offset=10, last_offset_delta=1, producer_id=7, attributes=TRANSACTIONAL_BIT if is_open_in_log else 0
    )
    context = LogCheckContext(TopicPartition("t", 0), "t-0", LoadParameters(log_start_offset=log_start_offset))
    state = ProducerStateManager(context.tp)
    state.append(header)
    state.producers[7].current_txn_first_offset = snapshot_txn_offset
    monkeypatch.setattr(producers, "decode_snapshot", lambda _: [state.producers[7]])
    findings = Mock()
    checker = producers.ProducerStateChecker(Mock(), context, findings, [12])
    checker.load_initial_state(10)
    checker.check_batch("segment", 0, header, None)
    checker.check_snapshot_at(12)
    assert [call.args[0] for call in findings.add_error.call_args_list] == ["snapshot-state"] * is_error
