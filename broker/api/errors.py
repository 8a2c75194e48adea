"""Converts the exception of a failed request to its error code, and logs the exceptions that indicate a bug."""

from __future__ import annotations

import logging

from odradek.broker.network.route import RequestContext
from odradek.protocol.errors import ErrorCode
from odradek.storage.errors import RecordsLost

FRANZ_GO = "kgo"
"""The default software name and client id of franz-go."""

logger = logging.getLogger(__name__)


def to_error_code(failure: BaseException, context: RequestContext) -> ErrorCode:
    """Map an exception to its Kafka error code, and log the exception if the code is UNKNOWN_SERVER_ERROR.

    Args:
        context: Supplies the API key and version for the log message.

    Returns:
        The error code, or UNKNOWN_SERVER_ERROR if the exception has none.
    """
    if isinstance(failure, RecordsLost) and FRANZ_GO in (context.software_name, context.client_id):
        # franz-go retries CORRUPT_MESSAGE silently. Java needs that code: any other makes a poll drop its records.
        return ErrorCode.INVALID_RECORD
    code = ErrorCode.for_exception(failure)
    if code is ErrorCode.UNKNOWN_SERVER_ERROR:
        logger.error("request failed api=%d version=%d", context.api_key, context.api_version, exc_info=failure)
    return code
