"""An operation that `test_operations.py` runs through the command line and through the console."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from playwright.sync_api import Page

from tests.integration.console.deployments import Deployment
from tests.support.clients.raw_client import RawClient


class Scene(NamedTuple):
    """One run of a case. `name` is unique to the run, and `client` may do everything."""

    deployment: Deployment
    client: RawClient
    name: str


class Case(NamedTuple):
    """Both interfaces run as a super user, each after its own call of `prepare`.

    Attributes:
        prepare: Creates the initial state.
        command: The arguments of `odradek`, without the address. `{name}` is replaced.
        browse: Does the same in a tab whose base URL is the console.
        observe: Reads the state, until it equals `expected`.
        refusal: A part of the error message of both interfaces. Empty if the operation succeeds.
        deployment: The name of a fixture.
    """

    id: str
    prepare: Callable[[Scene], object]
    command: str
    browse: Callable[[Page, Scene], object]
    observe: Callable[[Scene], object]
    expected: object
    refusal: str = ""
    deployment: str = "secured_cluster"
