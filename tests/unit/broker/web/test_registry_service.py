"""The response counts on which the registry's alert depends, and the size of its lists."""

from unittest.mock import Mock

import pytest

from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.schemas.errors import RegistryError
from odradek.broker.schemas.interfaces import RestRequest
from odradek.broker.web.registry.api import ListBuffers, RoutedRequest
from odradek.broker.web.registry.service import RegistryService
from odradek.broker.web.server import HttpUser


async def test_unexpected_exception_counts_as_status_500():
    unused = dict.fromkeys(("config", "controller", "store", "processor", "authorizer", "get_forwarder"), Mock())
    service = RegistryService(get_groups=Mock(side_effect=ZeroDivisionError), request_memory=ResourceLimit(), **unused)
    with pytest.raises(ZeroDivisionError):
        await service.request(RestRequest("GET", "/"), principal="User:a", host="::1")
    assert service.response_counts[500] == 1


async def test_list_size_derives_from_the_request_memory():
    state = Mock(subjects={f"s{number:03}": {} for number in range(100)})

    async def list_subjects(query: str, memory_bytes: int) -> bytes:
        request = RoutedRequest(RestRequest("GET", f"/subjects?deleted=true&{query}"), HttpUser())
        return await request.execute(state, Mock(), ListBuffers(ResourceLimit(maximum=memory_bytes)))

    assert (await list_subjects("", 100_000)).count(b"s") == 100
    assert await list_subjects("offset=1&limit=2", 1000) == b'["s001","s002"]'
    with pytest.raises(RegistryError, match="offset and limit"):
        await list_subjects("", 1000)
