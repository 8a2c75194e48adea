"""The response counts on which the registry's alert depends, and the size of its lists."""

from unittest.mock import Mock

import pytest

from odradek.broker.schemas.errors import RegistryError
from odradek.broker.schemas.interfaces import RestRequest
from odradek.broker.web.registry.api import ListBuffers, RoutedRequest
from odradek.broker.web.registry.service import RegistryService
from odradek.broker.web.server import HttpUser


async def test_unexpected_exception_counts_as_status_500():
    unused = dict.fromkeys(
        ("config", "controller", "store", "processor", "authorizer", "audit", "get_forwarder"), Mock()
    )
    service = RegistryService(get_groups=Mock(side_effect=ZeroDivisionError), max_list_bytes=1000, **unused)
    with pytest.raises(ZeroDivisionError):
        await service.request(RestRequest("GET", "/"), principal="User:a", host="::1")
    assert service.response_counts[500] == 1


async def test_list_above_the_size_limit_must_be_read_in_parts():
    state = Mock(subjects={f"s{number:03}": {} for number in range(100)})

    async def list_subjects(query: str, max_bytes: int) -> bytes:
        request = RoutedRequest(RestRequest("GET", f"/subjects?deleted=true&{query}"), HttpUser())
        return await request.execute(state, Mock(), ListBuffers(max_bytes))

    assert (await list_subjects("", 100_000)).count(b"s") == 100
    assert await list_subjects("offset=1&limit=2", 100) == b'["s001","s002"]'
    with pytest.raises(RegistryError, match="offset and limit"):
        await list_subjects("", 100)
