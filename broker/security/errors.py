"""Describes TLS and socket errors. It does not import the ssl module, so that plaintext clients can use it too."""

from __future__ import annotations


class LoginFailed(Exception):
    """This side, as a client, could not complete a SASL login."""


def describe_error(error: OSError) -> str:
    """Return the cause of a TLS, socket or file error as a short phrase, without OpenSSL's source locations."""
    if verify_message := getattr(error, "verify_message", None):
        return str(verify_message)
    if isinstance(error, TimeoutError):
        return "timed out"
    if type(error).__name__ in ("SSLEOFError", "SSLZeroReturnError"):
        return "connection closed"
    if reason := getattr(error, "reason", None):
        return str(reason).lower().replace("_", " ")
    return error.strerror[0].lower() + error.strerror[1:] if error.strerror else type(error).__name__
