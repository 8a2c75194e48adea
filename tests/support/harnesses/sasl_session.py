"""Drives the SASL state machine without a socket or an event loop."""

from collections.abc import Coroutine, Mapping
from typing import Any, TypeVar

from odradek.broker.security.audit import AuditLog
from odradek.broker.security.credentials import CredentialVerifier, ScramCredentials, TokenValidator
from odradek.broker.security.sasl import SaslListener, SaslServerAuthenticator
from odradek.broker.security.scram import SCRAM_MECHANISMS
from odradek.protocol.messages.api_versions import ApiVersionsRequest, ApiVersionsResponse
from tests.support.clients import wire
from tests.support.harnesses.clocks import NOW_MS, ManualClock

MECHANISMS = ("PLAIN", *SCRAM_MECHANISMS, "OAUTHBEARER")
SERVER_NONCE = "server"
_T = TypeVar("_T")


def run_inline(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Return the result of a coroutine that does not suspend."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: _T = stop.value
        return result
    raise AssertionError("the coroutine suspended")


def create_verifier(
    passwords: Mapping[str, str],
    credentials: ScramCredentials,
    token_validator: TokenValidator | None = None,
    mechanisms: tuple[str, ...] = MECHANISMS,
) -> CredentialVerifier:
    async def run_in_executor(call: Any) -> Any:
        return call()

    return CredentialVerifier(
        mechanisms=mechanisms,
        plain_passwords=passwords,
        get_scram_credentials=lambda: credentials,
        token_validator=token_validator,
        run_in_executor=run_in_executor,
    )


def scram_credentials(passwords: Mapping[str, str]) -> dict[tuple[str, int], Any]:
    """Return credentials of both SCRAM mechanisms for each user."""
    return {
        (user, mechanism.code): mechanism.derive_credential(
            mechanism.salt_password(password, b"salt", 4096), b"salt", 4096
        )
        for user, password in passwords.items()
        for mechanism in SCRAM_MECHANISMS.values()
    }


def request_frame(api: str, version: int, **values: Any) -> bytes:
    """Return a request without its size prefix."""
    return wire.encode_request(api, version, 1, "", values)


class SaslSession:
    """One connection's state machine. `clock.wall_ms` is the time since its creation."""

    def __init__(self, verifier: CredentialVerifier, max_reauth_ms: int = 0) -> None:
        self.clock = ManualClock(0)
        self.clock.wall_offset_ms = NOW_MS
        self.audit = AuditLog(self.clock.monotonic_ns)
        self.authenticator = SaslServerAuthenticator(
            SaslListener("L", verifier, dict.fromkeys(MECHANISMS, max_reauth_ms), 1000, 0),
            host="192.0.2.1",
            clock=self.clock,
            audit=self.audit,
            handle_api_versions=self._handle_api_versions,
            create_nonce=lambda: SERVER_NONCE,
        )

    async def _handle_api_versions(self, request: ApiVersionsRequest, version: int) -> ApiVersionsResponse:
        return ApiVersionsResponse()

    def send(self, frame: bytes) -> bytes | None:
        """Return the response with its size prefix (empty for none), or None if the frame is admitted."""
        if self.authenticator.admits(frame):
            return None
        return b"".join(run_inline(self.authenticator.receive(frame)))

    def request(self, api: str, version: int, /, **values: Any) -> Any:
        """Send a request that the state machine must respond to, as ``RawClient.request`` does."""
        response = self.send(request_frame(api, version, **values))
        assert response, response
        return wire.decode_response(api, version, response[4:])[1]
