"""Logging setup, dynamic log levels and a buffer of recent warnings for the console.

Levels use Kafka's Log4j names. Runtime changes are lost on restart. A logger without an explicit level inherits from
its parent package. See Kafka's LoggingController.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

ROOT_LOGGER_NAME = "root"
LEVELS = {
    "DEBUG": logging.DEBUG,
    "ERROR": logging.ERROR,
    "FATAL": logging.CRITICAL,
    "INFO": logging.INFO,
    "TRACE": logging.DEBUG // 2,
    "WARN": logging.WARNING,
}

_STARTUP_LEVELS = {**LEVELS, "ALL": logging.NOTSET + 1, "OFF": logging.CRITICAL + 1}
"""The levels that the static config accepts. ALL and OFF cannot be set at runtime."""
PACKAGE = "odradek"
"""The root of the broker's logger names. Other names, such as Java classes in a Kafka config, are ignored."""
SUBPACKAGES = ("broker", "config", "protocol", "storage")
"""The static config may omit the "odradek." prefix for loggers in these packages, e.g. `storage.log`."""

CONTROL_CHAR_ESCAPES = {code: f"\\x{code:02x}" for code in (*range(0x20), *range(0x7F, 0xA0))}
"""Translation table for control characters that terminals or log collectors would interpret."""

MAX_RECENT_ENTRIES = 50
MAX_MESSAGE_LENGTH = 8192
MAX_TEXT_LENGTH = 500


class SingleLineFormatter(logging.Formatter):
    """Keeps each message on one line, since it may contain client input. Tracebacks are unaffected."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        """Format the message with control characters escaped, and without its middle if it is too long."""
        message, half = record.message, MAX_MESSAGE_LENGTH // 2
        if len(message) > MAX_MESSAGE_LENGTH:
            message = f"{message[:half]}[{len(message) - MAX_MESSAGE_LENGTH} characters omitted]{message[-half:]}"
        record.message = message.translate(CONTROL_CHAR_ESCAPES)
        return super().formatMessage(record)


def configure_logging(handler: logging.Handler) -> None:
    """Configure the root logger at INFO level.

    Args:
        handler: Receives one line per message.
    """
    handler.setFormatter(SingleLineFormatter("%(asctime)s %(levelname)s %(name)s %(message)s"))
    logging.root.addHandler(handler)
    logging.root.setLevel(logging.INFO)


def set_initial_levels(levels: Iterable[tuple[str, str]]) -> None:
    """Apply the log levels from the static config.

    Args:
        levels: (logger name, Log4j level) pairs. Loggers outside the broker's packages are ignored.
    """
    for name, level in levels:
        package = name.partition(".")[0]
        if package in SUBPACKAGES:
            _get_logger(f"{PACKAGE}.{name}").setLevel(_STARTUP_LEVELS[level])
        elif name == ROOT_LOGGER_NAME or package == PACKAGE:
            _get_logger(name).setLevel(_STARTUP_LEVELS[level])


def get_levels() -> dict[str, str]:
    """Return the effective level name of every logger, including package loggers."""
    names = [ROOT_LOGGER_NAME, *logging.root.manager.loggerDict]
    return {name: _level_name(_get_logger(name).getEffectiveLevel()) for name in names}


def exists(name: str) -> bool:
    """Return whether a logger exists, without creating it.

    Args:
        name: Full logger name, or "root".
    """
    return name == ROOT_LOGGER_NAME or name in logging.root.manager.loggerDict


def set_level(name: str, level: str) -> None:
    """Set the level of a logger and of the descendants that inherit from it.

    Args:
        name: Logger name, or "root".
        level: A key of LEVELS.
    """
    _get_logger(name).setLevel(LEVELS[level])


def unset_level(name: str) -> None:
    """Make a logger inherit its parent's level.

    Args:
        name: Logger name. Must not be "root".
    """
    _get_logger(name).setLevel(logging.NOTSET)


def _get_logger(name: str) -> logging.Logger:
    return logging.getLogger(None if name == ROOT_LOGGER_NAME else name)


def _level_name(level: int) -> str:
    """Return the name of the highest Log4j level that does not exceed `level`."""
    return max((item for item in LEVELS.items() if item[1] <= level), key=lambda item: item[1], default=("TRACE", 0))[0]


class RecentLogEntry(NamedTuple):
    """A log message, its consecutive repeat count and the wall clock time of its last occurrence."""

    time_ms: int
    level: str
    logger: str
    text: str
    times: int = 1

    def is_repeat_of(self, other: RecentLogEntry) -> bool:
        """Return whether both entries have the same level, logger and text."""
        return self[1:4] == other[1:4]


class RecentLogHandler(logging.Handler):
    """Buffers the most recent warnings and errors, with control characters escaped."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._entries: deque[RecentLogEntry] = deque(maxlen=MAX_RECENT_ENTRIES)

    def emit(self, record: logging.LogRecord) -> None:
        """Buffer a record. Called from any thread, under the handler's lock."""
        try:
            text = record.getMessage()
        except Exception:  # a formatting error must not propagate to the caller
            self.handleError(record)
            return
        text = text[:MAX_TEXT_LENGTH].translate(CONTROL_CHAR_ESCAPES)
        entry = RecentLogEntry(int(record.created * 1000), record.levelname, record.name, text)
        if self._entries and self._entries[-1].is_repeat_of(entry):
            entry = entry._replace(times=self._entries.pop().times + 1)
        self._entries.append(entry)

    def newest_first(self) -> tuple[RecentLogEntry, ...]:
        """Return the buffered entries, newest first."""
        return tuple(reversed(self._entries.copy()))

    def open(self) -> None:
        """Attach to the broker's loggers only, so that a host application's messages are not captured."""
        logging.getLogger(PACKAGE).addHandler(self)

    def close(self) -> None:
        """Detach from the loggers."""
        logging.getLogger(PACKAGE).removeHandler(self)
        super().close()
