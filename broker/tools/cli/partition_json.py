"""Reader for the JSON input of Kafka's tools: `{"version": 1, "partitions": [{...}, ...]}`."""

from __future__ import annotations

import json
from typing import Any

from odradek._files import MAX_DOCUMENT_BYTES, read_text
from odradek.broker.tools.cli.errors import CommandError

FORMAT_VERSION = 1


def read_partition_entries(path: str) -> list[Any]:
    """Return the unvalidated `partitions` list, raising CommandError if the file is invalid."""
    try:
        # As text, a fraction is rejected instead of being truncated.
        content = json.loads(read_text(path, max_bytes=MAX_DOCUMENT_BYTES), parse_float=str, parse_constant=str)
    except RecursionError:
        raise CommandError(f"{path} is nested too deeply") from None
    except OSError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}") from error
    except ValueError as error:
        raise CommandError(f"{path} is not valid JSON: {error}") from error
    if not isinstance(content, dict):
        raise CommandError(f"{path}: expected an object with a list of partitions")
    if content.get("version", FORMAT_VERSION) != FORMAT_VERSION:
        raise CommandError(f"{path}: Not supported version field value {content['version']}")
    entries = content.get("partitions")
    if not isinstance(entries, list):
        raise CommandError(f"{path}: Missing partitions field")
    return entries
