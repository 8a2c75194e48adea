"""The error codes and error responses of Confluent Schema Registry's REST API."""

from enum import IntEnum

from odradek.broker.schemas.interfaces import RestResponse
from odradek.protocol.stored.schema_registry import encode_json

MAX_MESSAGE_LENGTH = 8000


class RegistryErrorCode(IntEnum):
    """The first three digits of a code are its HTTP status."""

    BAD_REQUEST = 400
    NOT_FOUND = 404
    METHOD_NOT_ALLOWED = 405
    INCOMPATIBLE_SCHEMA = 409
    INVALID_REQUEST = 422
    ACCESS_DENIED = 40301
    SUBJECT_NOT_FOUND = 40401
    VERSION_NOT_FOUND = 40402
    SCHEMA_NOT_FOUND = 40403
    SUBJECT_SOFT_DELETED = 40404
    SUBJECT_NOT_SOFT_DELETED = 40405
    VERSION_SOFT_DELETED = 40406
    VERSION_NOT_SOFT_DELETED = 40407
    SUBJECT_COMPATIBILITY_NOT_CONFIGURED = 40408
    SUBJECT_MODE_NOT_CONFIGURED = 40409
    INVALID_SCHEMA = 42201
    INVALID_VERSION = 42202
    INVALID_COMPATIBILITY_LEVEL = 42203
    INVALID_MODE = 42204
    OPERATION_NOT_PERMITTED = 42205
    REFERENCE_EXISTS = 42206
    INVALID_SUBJECT = 42208
    SCHEMA_TOO_LARGE = 42209
    STORE_ERROR = 50001
    OPERATION_TIMEOUT = 50002
    FORWARDING_FAILED = 50003
    UNKNOWN_LEADER = 50004


class RegistryError(Exception):
    """A request failed. A write that fails with a status of 500 may still take effect."""

    def __init__(self, code: RegistryErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


def error_response(code: int, message: str) -> RestResponse:
    """Build the response for a RegistryErrorCode or a plain HTTP status."""
    status = code // 100 if code >= 1000 else int(code)
    return RestResponse(status, encode_json({"error_code": code, "message": message[:MAX_MESSAGE_LENGTH]}))
