"""Member ids generated from client ids."""

import pytest

from odradek.broker.coordinator.group.classic.manager import _generate_member_id


@pytest.mark.parametrize("character", ["a", "€", "😀"])
def test_member_id_of_longest_client_id_fits_in_a_protocol_string(character: str) -> None:
    client_id = character * (32_767 // len(character.encode()))
    assert len(_generate_member_id(client_id, "u" * 36).encode()) <= 32_767
