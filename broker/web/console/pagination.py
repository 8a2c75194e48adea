"""Query parsing, filtering, sorting and pagination for the console's lists."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import merge
from itertools import islice
from typing import Any, Generic, NamedTuple, TypeVar
from urllib.parse import parse_qsl, quote, unquote, urlencode

from odradek.broker.metadata.topic_names import BROKER_STATE_TOPICS
from odradek.broker.runtime.names import shorten_name
from odradek.broker.web.console.model import GroupRow, TopicRow
from odradek.broker.web.server import HttpError

Row = TypeVar("Row")

ROWS_PER_PAGE = 50
SORT_CHUNK_ROWS = 1_000
"""Maximum number of rows per call to sorted(), so that no call holds the GIL for more than a millisecond."""
MAX_SEARCH_LENGTH = 255
MAX_PAGE = 100_000
SEARCH_PARAM, SORT_PARAM, PAGE_PARAM, INTERNAL_PARAM = "q", "sort", "page", "internal"

BAD_REQUEST = "400 Bad Request"

SortKey = Callable[[Any], Any]

TOPIC_SORT_KEYS: Mapping[str, SortKey] = {
    "traffic": lambda row: (-(row.bytes_in or 0) - (row.bytes_out or 0), -row.size_bytes, row.name),
    "in": lambda row: (-(row.bytes_in or 0), row.name),
    "out": lambda row: (-(row.bytes_out or 0), row.name),
    "name": lambda row: row.name,
    "partitions": lambda row: (-row.partition_count, row.name),
    "records": lambda row: (-row.record_count, row.name),
    "size": lambda row: (-row.size_bytes, row.name),
}
"""The sort key for each value of the `sort` parameter. Here and in GROUP_SORT_KEYS, the first entry is the default."""

GROUP_SORT_KEYS: Mapping[str, SortKey] = {
    "lag": lambda row: (-row.lag, row.group_id),
    "name": lambda row: row.group_id,
    "state": lambda row: (row.state, row.group_id),
    "members": lambda row: (-row.member_count, row.group_id),
}

KEEP_ORDER: Mapping[str, SortKey] = {"": lambda row: 0}
"""A constant sort key that leaves the rows in their original order, for lists that are already sorted."""


class ListQuery(NamedTuple):
    """The search text, sort order and page number requested for a list."""

    search: str = ""
    sort: str = ""
    page: int = 1
    shows_internal: bool = False
    """Whether a list of topics includes the internal ones."""

    def url(self, *, sort: str = "", page: int = 1) -> str:
        """Return a relative URL for a page of the same search, optionally in another sort order."""
        params = {
            SEARCH_PARAM: self.search,
            SORT_PARAM: sort or self.sort,
            PAGE_PARAM: page if page > 1 else None,
            INTERNAL_PARAM: "true" if self.shows_internal else None,
        }
        return "?" + urlencode({name: value for name, value in params.items() if value})


class ResultPage(NamedTuple, Generic[Row]):
    """One page of rows. `total` counts the rows of the whole list, and `matching` those that match the search text."""

    rows: tuple[Row, ...]
    total: int
    matching: int
    page_count: int
    query: ListQuery


def parse_params(query_string: str) -> dict[str, str]:
    """Decode a URL query string, or raise HttpError (400) if it is malformed."""
    try:
        return dict(parse_qsl(query_string, keep_blank_values=True, strict_parsing=bool(query_string), errors="strict"))
    except ValueError as error:  # includes invalid UTF-8
        raise HttpError(BAD_REQUEST, "malformed query string") from error


def parse_list_query(query_string: str, sort_keys: Mapping[str, SortKey]) -> ListQuery:
    """Parse a URL query string.

    Raises:
        HttpError: The query is malformed or a parameter is invalid (400).
    """
    params = parse_params(query_string)
    search, sort = params.get(SEARCH_PARAM, ""), params.get(SORT_PARAM) or next(iter(sort_keys))
    if len(search) > MAX_SEARCH_LENGTH:
        raise HttpError(BAD_REQUEST, f"{SEARCH_PARAM} must be at most {MAX_SEARCH_LENGTH} characters")
    if sort not in sort_keys:
        raise HttpError(BAD_REQUEST, f"{SORT_PARAM} must be one of {', '.join(sort_keys)}")
    page = parse_page(params, PAGE_PARAM)
    return ListQuery(search=search.strip(), sort=sort, page=page, shows_internal=params.get(INTERNAL_PARAM) == "true")


def parse_page(params: Mapping[str, str], name: str) -> int:
    """Return the page number in a parameter, or raise HttpError (400)."""
    page = params.get(name, "1").lstrip("0")
    if not (page.isascii() and page.isdigit() and 1 <= int(page[:9]) <= MAX_PAGE):
        raise HttpError(BAD_REQUEST, f"{name} must be an integer from 1 to {MAX_PAGE}")
    return int(page)


def find_page(number: int, total: int, size: int = ROWS_PER_PAGE) -> slice:
    """Return the positions of a page's rows among `total` rows. A number that is too high selects the last page."""
    start = max(min(number - 1, (total - 1) // size), 0) * size
    return slice(start, min(start + size, total))


def encode_path_segment(name: str) -> str:
    """Percent-encode a topic name or group id. Browsers resolve "." and "..", even if encoded, so these get a ";"."""
    return f"{name};" if name in (".", "..") else quote(shorten_name(name), safe="")


def decode_path_segment(segment: str) -> str:
    """Percent-decode a topic name or group id in a URL path.

    Raises:
        HttpError: The segment is not valid UTF-8 (400).
    """
    if segment in (".;", "..;"):
        return segment.removesuffix(";")
    try:
        return unquote(segment, errors="strict")
    except UnicodeDecodeError as error:
        raise HttpError(BAD_REQUEST, "path is not valid UTF-8") from error


def paginate(
    rows: Iterable[Row], query: ListQuery, sort_keys: Mapping[str, SortKey], get_name: Callable[[Row], str]
) -> ResultPage[Row]:
    """Filter and sort the rows and return the requested page, or the last page if its number is too high.

    A row matches if the name returned by `get_name` contains the search text, ignoring case.
    """
    all_rows = list(rows)
    search_text = query.search.casefold()
    matches = [row for row in all_rows if search_text in get_name(row).casefold()] if search_text else all_rows
    page_count = max(-(-len(matches) // ROWS_PER_PAGE), 1)
    page = min(query.page, page_count)
    page_rows = sorted_range(matches, sort_keys[query.sort], (page - 1) * ROWS_PER_PAGE, ROWS_PER_PAGE)
    return ResultPage(
        rows=page_rows,
        total=len(all_rows),
        matching=len(matches),
        page_count=page_count,
        query=query._replace(page=page),
    )


def sorted_range(rows: Sequence[Row], key: SortKey, first: int, count: int) -> tuple[Row, ...]:
    """Return the equivalent of `sorted(rows, key=key)[first : first + count]`.

    A single large sort would hold the GIL throughout and so block the event loop, even from an executor thread. The
    rows are therefore sorted in small chunks, which are then merged.
    """
    sorted_chunks = (
        sorted(rows[start : start + SORT_CHUNK_ROWS], key=key) for start in range(0, len(rows), SORT_CHUNK_ROWS)
    )
    return tuple(islice(merge(*sorted_chunks, key=key), first, first + count))


def list_user_topics(rows: Iterable[TopicRow]) -> list[TopicRow]:
    """Return the topics that are not internal."""
    return [row for row in rows if row.name not in BROKER_STATE_TOPICS]


def top_topics(rows: Sequence[TopicRow], count: int) -> tuple[TopicRow, ...]:
    """Return up to `count` topics: those with offline partitions first, then the busiest and largest."""
    default_key = TOPIC_SORT_KEYS["traffic"]
    return sorted_range(rows, lambda row: (not row.offline_count, default_key(row)), 0, count)


def top_groups(rows: Sequence[GroupRow], count: int) -> tuple[GroupRow, ...]:
    """Return up to `count` groups, highest lag first."""
    return sorted_range(rows, GROUP_SORT_KEYS["lag"], 0, count)
