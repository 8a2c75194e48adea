"""Obtains new ids from a schema registry."""

import json
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from tests.support.clients.raw_client import eventually


def register_schema(url: str, name: str) -> int:
    """Register a schema that is named after its subject, and return its id. Retry while the registry is unavailable."""
    body = json.dumps({"schema": json.dumps({"type": "fixed", "name": name, "size": 1})}).encode()

    def attempt() -> int:
        request = Request(f"{url}/subjects/{name}/versions", body, {"Content-Type": "application/json"})
        try:
            with urlopen(request, timeout=60) as response:
                return int(json.load(response)["id"])
        except HTTPError as error:
            with error:
                raise AssertionError(error.read()) from None

    return eventually(attempt, timeout_s=90, interval_s=0.2)
