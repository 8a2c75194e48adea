"""The SASL state machine and each step of each mechanism."""

import logging
from base64 import b64encode
from typing import Any

import pytest

from odradek.broker.security.credentials import AuthenticationError, Identity
from odradek.broker.security.sasl import MAX_API_VERSIONS_REQUESTS, State
from odradek.broker.security.scram import SCRAM_MECHANISMS, ScramClient, ScramError, ScramServer
from tests.fuzz.sasl import fuzz_sasl, sasl_seeds
from tests.support.clients.sasl import LoginFailed, bearer_token, login, plain_token
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.sasl_session import (
    MECHANISMS,
    SaslSession,
    create_verifier,
    request_frame,
    run_inline,
    scram_credentials,
)

SHA_256 = SCRAM_MECHANISMS["SCRAM-SHA-256"]
PASSWORDS = {"alice": "secret", "bob": "other"} | dict.fromkeys(["a,b", "a=b", "=2C", "üser"], "p,=@ ä\u00a0:")
CREDENTIALS = scram_credentials(PASSWORDS)
METADATA = request_frame("metadata", 1, topics=[])
HANDSHAKE = request_frame("sasl_handshake", 1, mechanism="PLAIN")


class Tokens:
    """Accepts "secret" for alice, "other" for bob, and "stale", which is valid only thanks to the clock skew."""

    async def validate(self, token: str) -> Identity:
        if token not in ("secret", "other", "stale"):
            raise AuthenticationError("bad token")
        expires_at_ms = NOW_MS + (-1 if token == "stale" else 10_000)
        return Identity("bob" if token == "other" else "alice", "OAUTHBEARER", expires_at_ms)


VERIFIER = create_verifier(PASSWORDS | {"": "secret", "blank": ""}, CREDENTIALS, Tokens())


def begin(mechanism: str, session: SaslSession | None = None) -> SaslSession:
    session = session or SaslSession(VERIFIER)
    assert session.request("sasl_handshake", 1, mechanism=mechanism).error_code == 0
    return session


def authenticate(session: SaslSession, token: bytes) -> Any:
    return session.request("sasl_authenticate", 2, auth_bytes=token)


def assert_rejected(session: SaslSession, token: bytes) -> None:
    assert authenticate(session, token).error_code == 58
    assert session.authenticator.state is State.FAILED
    assert session.send(METADATA) == session.send(HANDSHAKE) == b""
    assert session.audit.failed_logins.total() == 1


def scram_final(first_bare: str, server_first: bytes, final_bare: str, password: str = "secret") -> bytes:
    """Build a client-final message whose proof is correct for any transcript."""
    client_key = SHA_256.sign(SHA_256.salt_password(password, b"salt", 4096), "Client Key")
    signature = SHA_256.sign(CREDENTIALS["alice", 1].stored_key, f"{first_bare},{server_first.decode()},{final_bare}")
    return final_bare.encode() + b",p=" + b64encode(bytes(a ^ b for a, b in zip(client_key, signature, strict=True)))


@pytest.mark.parametrize("mechanism", MECHANISMS[:3])
@pytest.mark.parametrize("user", PASSWORDS)
def test_login_gives_the_principal_of_the_unescaped_name(user: str, mechanism: str) -> None:
    session = SaslSession(VERIFIER)
    assert login(session, user, PASSWORDS[user], mechanism) == 0
    assert session.authenticator.identity == Identity(user, mechanism)
    assert session.send(METADATA) is None
    assert session.audit.successful_logins == {("L", mechanism, False): 1}


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_failure_reveals_neither_its_cause_nor_the_secret(mechanism: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    messages = set()
    for user in ("alice", "nobody"):
        session = SaslSession(VERIFIER)
        with pytest.raises(LoginFailed) as failure:
            login(session, user, "hunter2", mechanism)
        messages.add((failure.value.response.error_code, failure.value.response.error_message))
        assert session.audit.failed_logins == {("L", mechanism, False): 1}
    assert [code for code, _ in messages] == [58]
    assert "192.0.2.1" in caplog.text and "hunter2" not in caplog.text


@pytest.mark.parametrize(
    "token",
    [
        b"",
        b"alice\0secret",
        b"\0alice\0secret\0",
        b"\0ali\0ce\0secret",
        b"\0\0secret",
        b"\0alice\0",
        b"\0blank\0",
        b"\0alice\0other",
        b"\0alice\0secre",
        b"\0Alice\0secret",
        b"\0alice\0\xff",
        b"bob\0alice\0secret",
    ],
)
def test_bad_plain_token(token: bytes) -> None:
    assert_rejected(begin("PLAIN"), token)


@pytest.mark.parametrize(
    "token",
    [
        b"",
        b"n,,n=nobody,r=c",
        b"n,,n=a=b,r=c",
        b"n,,n=a=2cb,r=c",
        b"n,,n=,r=c",
        b"n,,n=alice",
        b"n,,n=alice,r=",
        b"n,,n=alice,r=c\n",
        b"n,,n=\xff,r=c",
        b"n,,r=c,n=alice",
        b"y,,n=alice,r=c",
        b"p=tls-unique,,n=alice,r=c",
        b"n,a=bob,n=alice,r=c",
        b"n,,m=x,n=alice,r=c",
        b"n,,n=alice,r=c,tokenauth=true",
        b"n,,n=alice,r=c" + b",x=y" * 17,
    ],
)
def test_bad_scram_first_message(token: bytes) -> None:
    assert_rejected(begin("SCRAM-SHA-256"), token)


@pytest.mark.parametrize(
    ("header", "extensions", "final_bare", "is_accepted"),
    [
        ("n,,", "", "c=biws,r=cserver", True),
        ("n,,", ",tokenauth=false,other=x", "c=biws,r=cserver,ext=1", True),
        ("n,a=alice,", "", "c=bixhPWFsaWNlLA==,r=cserver", True),
        ("n,a=alice,", "", "c=biws,r=cserver", True),
        ("n,,", "", "c=biws,r=ccserver", True),  # old librdkafka
        ("n,,", "", "c=biws,r=xcserver", False),
        ("n,,", "", "c=biws,r=c", False),
        ("n,,", "", "c=biws,r=cserverx", False),
        ("n,,", "", "c=eSws,r=cserver", False),
        ("n,,", "", "r=cserver", False),
    ],
)
def test_scram_final_message_with_a_correct_proof(
    header: str, extensions: str, final_bare: str, is_accepted: bool
) -> None:
    session, first_bare = begin("SCRAM-SHA-256"), f"n=alice,r=c{extensions}"
    final = scram_final(first_bare, authenticate(session, (header + first_bare).encode()).auth_bytes, final_bare)
    assert authenticate(session, final).error_code == (0 if is_accepted else 58)
    assert (session.send(METADATA) is None) == is_accepted


@pytest.mark.parametrize(
    "token",
    [
        b"",
        b"n,,n=alice,r=c",
        b"c=biws,r=cserver",
        b"c=biws,r=cserver,p=",
        b"c=biws,r=cserver,p=A",
        b"c=biws,r=cserver,p=" + b64encode(bytes(32)),
        b"c=biws,r=cserver,p=" + b64encode(bytes(64)),
        scram_final("n=alice,r=c", b"r=cserver,s=c2FsdA==,i=4096", "c=biws,r=cserver", "other"),
        scram_final("n=alice,r=c", b"r=cearlier,s=c2FsdA==,i=4096", "c=biws,r=cearlier"),  # a replay
    ],
)
def test_bad_scram_final_message(token: bytes) -> None:
    session = begin("SCRAM-SHA-256")
    assert authenticate(session, b"n,,n=alice,r=c").error_code == 0
    assert_rejected(session, token)


@pytest.mark.parametrize("rest", [b"c" * 1025, b"c,a=" + b"x" * 1024], ids=["nonce", "extension"])
def test_scram_server_does_not_keep_large_data_from_an_unauthenticated_client(rest: bytes) -> None:
    server = ScramServer(SHA_256, lambda user: CREDENTIALS[user, 1], "server")
    assert server.respond_to_first(b"n,,n=alice,r=" + rest[:1024])
    with pytest.raises(ScramError):
        server.respond_to_first(b"n,,n=alice,r=" + rest)


def test_scram_credential_deleted_during_the_exchange_is_not_used() -> None:
    credentials, client = dict(CREDENTIALS), ScramClient(SHA_256, "alice", "secret")
    session = begin("SCRAM-SHA-256", SaslSession(create_verifier({}, credentials)))
    final = client.respond_to_first(authenticate(session, client.first_message()).auth_bytes)
    credentials.clear()
    assert_rejected(session, final)


def test_scram_matches_the_example_of_rfc_7677() -> None:
    salt, nonce = bytes.fromhex("5b6d99689d12358eeca04b141236fa81"), "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    credential = SHA_256.derive_credential(SHA_256.salt_password("pencil", salt, 4096), salt, 4096)
    client = ScramClient(SHA_256, "user", "pencil", "rOprNGfwEbeRWgbNEkqO")
    server = ScramServer(SHA_256, {"user": credential}.get, nonce)
    final = client.respond_to_first(server.respond_to_first(client.first_message()))
    assert final.endswith(b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
    assert server.respond_to_final(final) == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    client.verify_final(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")
    with pytest.raises(ScramError):
        client.verify_final(b"v=7rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")


@pytest.mark.parametrize("message", [b"r=xs,s=AA==,i=4096", b"r=cs,s=AA==,i=1", b"r=cs,s=AA==,i=99999999", b"e=no"])
def test_scram_client_rejects_a_bad_server_first_message(message: bytes) -> None:
    with pytest.raises(ScramError):
        ScramClient(SHA_256, "alice", "secret", "c").respond_to_first(message)


@pytest.mark.parametrize(
    "token",
    [
        b"",
        b"\x01",
        b"n,,\x01\x01",
        b"n,,\x01auth=Bearer secret\x01",
        b"n,,\x01auth=Basic secret\x01\x01",
        b"n,,\x01auth=Bearer \x01\x01",
        b"n,,\x01host=secret\x01\x01",
        b"n,,\x01auth=Bearer secret\x01auth=Bearer other\x01\x01",
        b"y,,\x01auth=Bearer secret\x01\x01",
        bearer_token("secret", "bob"),
        bearer_token("secret", "a=b"),
    ],
)
def test_bad_oauthbearer_message(token: bytes) -> None:
    assert_rejected(begin("OAUTHBEARER"), token)


def test_oauthbearer_accepts_extensions_and_a_matching_authorization_id() -> None:
    session = begin("OAUTHBEARER")
    response = authenticate(session, b"n,a=alice,\x01host=h\x01auth=bearer secret\x01traceId=a b\x01\x01")
    assert (response.error_code, response.auth_bytes, response.session_lifetime_ms) == (0, b"", 10_000)


@pytest.mark.parametrize("reply", [b"\x01", bearer_token("secret")])
def test_invalid_bearer_token_gets_a_challenge_and_no_second_attempt(reply: bytes) -> None:
    session = begin("OAUTHBEARER")
    response = authenticate(session, bearer_token("bad"))
    assert (response.error_code, response.auth_bytes) == (0, b'{"status":"invalid_token"}')
    assert session.audit.failed_logins.total() == 1
    assert_rejected(session, reply)


@pytest.mark.parametrize(
    ("mechanism", "secret", "max_reauth_ms", "lifetime_ms"),
    [
        ("PLAIN", "secret", 3_000, 3_000),
        ("OAUTHBEARER", "secret", 3_000, 3_000),
        ("OAUTHBEARER", "secret", 60_000, 10_000),
        ("OAUTHBEARER", "secret", 0, 10_000),
        ("OAUTHBEARER", "stale", 0, 0),
    ],
)
def test_session_expires(mechanism: str, secret: str, max_reauth_ms: int, lifetime_ms: int) -> None:
    session = SaslSession(VERIFIER, max_reauth_ms)
    assert login(session, "alice", secret, mechanism) == lifetime_ms
    session.clock.wall_ms = lifetime_ms - 1
    assert session.send(METADATA) is None
    session.clock.wall_ms = lifetime_ms
    assert session.send(METADATA) == b""
    assert session.audit.expired_session_count == 1
    assert session.authenticator.state is State.FAILED


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_reauthentication_extends_the_session_even_after_it_has_expired(mechanism: str) -> None:
    session = SaslSession(VERIFIER, 3_000)
    for session.clock.wall_ms in (0, 1_000, 2_000, 6_000):
        assert login(session, "alice", "secret", mechanism) == 3_000
        assert session.send(METADATA) is None
    session.clock.wall_ms += 2_999
    assert session.send(METADATA) is None
    assert session.audit.successful_logins == {("L", mechanism, False): 1, ("L", mechanism, True): 3}


@pytest.mark.parametrize(
    "credentials", [("bob", "other", "PLAIN"), ("alice", "wrong", "PLAIN"), ("alice", "secret", "SCRAM-SHA-256")]
)
def test_reauthentication_needs_the_same_user_and_mechanism(credentials: tuple[str, str, str]) -> None:
    session = SaslSession(VERIFIER, 3_000)
    login(session, "alice", "secret")
    with pytest.raises(LoginFailed):
        login(session, *credentials)
    assert session.send(METADATA) == b""
    assert session.audit.failed_logins == {("L", credentials[2], True): 1}


def test_request_during_reauthentication_ends_the_session() -> None:
    session = SaslSession(VERIFIER, 3_000)
    login(session, "alice", "secret")
    assert begin("PLAIN", session).send(METADATA) == b""
    assert session.authenticator.state is State.FAILED


def test_reauthentication_is_limited_to_once_a_second() -> None:
    session = SaslSession(VERIFIER, 3_000)
    login(session, "alice", "secret")
    login(session, "alice", "secret")
    session.clock.wall_ms = 999
    assert session.send(HANDSHAKE) is None  # the dispatcher responds with ILLEGAL_SASL_STATE


def test_size_limit_applies_to_reauthentication() -> None:
    session = SaslSession(VERIFIER, 3_000)
    login(session, "alice", "secret")
    begin("PLAIN", session)
    assert session.send(request_frame("sasl_authenticate", 2, auth_bytes=plain_token("alice", "x" * 1000))) == b""


def test_unsupported_version_before_login_is_named_in_the_audit_log(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO"):
        assert SaslSession(VERIFIER).send(bytes.fromhex("0011 0063 00000001 ffff")) == b""
    assert "SASL_HANDSHAKE version 99" in caplog.text


def test_rejected_api_versions_requests_are_limited() -> None:
    session = SaslSession(VERIFIER)
    responses = [session.send(b"\0\x12\0\x7f\0\0\0\1") for _ in range(MAX_API_VERSIONS_REQUESTS + 1)]
    assert all(responses[:-1]) and responses[-1] == b""


def test_api_versions_with_many_tagged_fields_is_rejected() -> None:
    frame = request_frame("api_versions", 3, client_software_name="a", client_software_version="1")[:-1]
    assert SaslSession(VERIFIER).send(frame + bytes([2, 1, 0, 2, 0]))
    assert SaslSession(VERIFIER).send(frame + bytes([100]) + b"".join(bytes([tag, 0]) for tag in range(100))) == b""


def test_password_check_uses_only_the_enabled_mechanisms() -> None:
    verifier = create_verifier({"carol": "plain"}, CREDENTIALS, mechanisms=("PLAIN", "SCRAM-SHA-512"))
    assert run_inline(verifier.verify_password("carol", "plain")) == Identity("carol", "PLAIN")
    assert run_inline(verifier.verify_password("alice", "secret")) == Identity("alice", "SCRAM-SHA-512")
    for check in (
        verifier.verify_password("alice", "other"),
        verifier.verify_password("nobody", ""),
        verifier.verify_token("secret"),
        create_verifier({}, CREDENTIALS, mechanisms=("PLAIN",)).verify_password("alice", "secret"),
    ):
        with pytest.raises(AuthenticationError):
            run_inline(check)


def test_every_fuzz_seed_logs_in(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "odradek.audit")
    for seed in sasl_seeds():
        caplog.clear()
        fuzz_sasl(seed)
        assert "User:alice" in caplog.text
