"""The response counts on which the registry's alert depends."""

from unittest.mock import Mock

import pytest

from odradek.broker.schemas.interfaces import RestRequest
from odradek.broker.web.registry.service import RegistryService


async def test_unexpected_exception_counts_as_status_500():
    unused = dict.fromkeys(("config", "controller", "store", "processor", "authorizer", "get_forwarder"), Mock())
    service = RegistryService(get_groups=Mock(side_effect=ZeroDivisionError), **unused)
    with pytest.raises(ZeroDivisionError):
        await service.request(RestRequest("GET", "/"), principal="User:a", host="::1")
    assert service.response_counts[500] == 1
