"""List query parsing, filtering, sorting and pagination."""

from __future__ import annotations

from random import Random
from urllib.parse import urljoin

import pytest

from odradek.broker.web.console import pagination
from odradek.broker.web.console.model import GroupRow, TopicRow
from odradek.broker.web.console.pagination import (
    GROUP_SORT_KEYS,
    KEEP_ORDER,
    MAX_SEARCH_LENGTH,
    ROWS_PER_PAGE,
    TOPIC_SORT_KEYS,
    ListQuery,
    decode_path_segment,
    encode_path_segment,
    paginate,
    parse_list_query,
    sorted_range,
    top_groups,
    top_topics,
)
from odradek.broker.web.server import HttpError


def topic(
    name: str,
    *,
    bytes_in: float | None = 0.0,
    bytes_out: float = 0.0,
    size: int = 0,
    offline: int = 0,
    records: int = 0,
) -> TopicRow:
    return TopicRow(name, 1, offline, 1, size, records, 0.0, bytes_in, bytes_out)


def test_empty_query_uses_defaults() -> None:
    assert parse_list_query("", TOPIC_SORT_KEYS) == ListQuery("", "traffic", 1)
    assert parse_list_query("", GROUP_SORT_KEYS) == ListQuery("", "lag", 1)
    assert parse_list_query("", KEEP_ORDER) == ListQuery("", "", 1)


def test_query_is_decoded() -> None:
    assert parse_list_query("q=%C3%A4+b%26&sort=name&page=3", TOPIC_SORT_KEYS) == ListQuery("ä b&", "name", 3)
    assert parse_list_query("q=&sort=&page=1", TOPIC_SORT_KEYS) == ListQuery("", "traffic", 1)


@pytest.mark.parametrize(
    "query",
    [
        "q=%ff",
        "q",
        "&&",
        "sort=color",
        "sort=lag",
        "page=0",
        "page=-1",
        "page=000000001000000",
        pytest.param("page=000000001" + "9" * 5000, id="long zero-padded page"),
        "page=x",
        "page=",
        "page=%C2%B2",
        "page=" + "9" * 2000,
        "q=" + "x" * (MAX_SEARCH_LENGTH + 1),
    ],
)
def test_invalid_query_is_rejected(query: str) -> None:
    with pytest.raises(HttpError) as raised:
        parse_list_query(query, TOPIC_SORT_KEYS)
    assert raised.value.status == "400 Bad Request"


@pytest.mark.parametrize("name", [".", "..", "..;", "a/b", "%2F", "../x"])
def test_link_to_a_group_survives_url_resolution(name: str) -> None:
    url = urljoin("http://localhost/", f"/groups/{encode_path_segment(name)}/reset-offsets")
    assert decode_path_segment(url.split("/")[-2]) == name


def test_path_segment_is_decoded_or_rejected() -> None:
    assert decode_path_segment("a%2Fb%20%E2%82%AC") == "a/b €"
    with pytest.raises(HttpError):
        decode_path_segment("%80")


def test_search_ignores_case_and_counts_matches() -> None:
    result = paginate(
        [topic("Orders"), topic("payments"), topic("reorder")],
        ListQuery("order", "name"),
        TOPIC_SORT_KEYS,
        lambda row: row.name,
    )
    assert [row.name for row in result.rows] == ["Orders", "reorder"]
    assert (result.total, result.matching, result.page_count) == (3, 2, 1)


def test_page_number_is_clamped_to_last_page() -> None:
    rows = [topic(f"t{number:04}") for number in range(2 * ROWS_PER_PAGE + 1)]
    second = paginate(rows, ListQuery("", "name", 2), TOPIC_SORT_KEYS, lambda row: row.name)
    assert [second.rows[0].name, second.rows[-1].name] == ["t0050", "t0099"]
    assert second.page_count == 3
    last = paginate(rows, ListQuery("", "name", 99), TOPIC_SORT_KEYS, lambda row: row.name)
    assert (len(last.rows), last.query.page) == (1, 3)
    empty = paginate([], ListQuery("", "name", 7), TOPIC_SORT_KEYS, lambda row: "")
    assert (empty.rows, empty.page_count, empty.query.page) == ((), 1, 1)


@pytest.mark.parametrize(
    ("order", "names"),
    [
        ("traffic", ["c", "b", "a"]),
        ("in", ["b", "a", "c"]),
        ("out", ["c", "a", "b"]),
        ("name", ["a", "b", "c"]),
        ("size", ["c", "a", "b"]),
        ("records", ["a", "c", "b"]),
    ],
)
def test_topic_sort_orders(order: str, names: list[str]) -> None:
    rows = [
        topic("a", bytes_in=None, size=5, records=9),
        topic("b", bytes_in=7.0, size=1, records=1),
        topic("c", bytes_in=0.0, bytes_out=9.0, size=8, records=2),
    ]
    assert [
        row.name for row in paginate(rows, ListQuery("", order), TOPIC_SORT_KEYS, lambda row: row.name).rows
    ] == names


def test_top_topics_lists_offline_then_busiest() -> None:
    rows = [topic("busy", bytes_in=9.0), topic("large", size=99), topic("broken", offline=1), topic("small", size=1)]
    assert [row.name for row in top_topics(rows, 3)] == ["broken", "busy", "large"]


def test_top_groups_are_sorted_by_lag() -> None:
    rows = [GroupRow(name, "classic", "Stable", 1, 1, lag) for name, lag in (("b", 1), ("a", 1), ("c", 5))]
    assert [row.group_id for row in top_groups(rows, 2)] == ["c", "a"]


@pytest.mark.parametrize("first", [0, 1, 7, 95, 100, 1000])
def test_sorted_range_matches_full_sort(first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pagination, "SORT_CHUNK_ROWS", 8)
    random = Random(7)
    rows = [topic(str(number), size=random.randrange(5)) for number in range(100)]

    def key(row: TopicRow) -> int:
        return row.size_bytes

    assert sorted_range(rows, key, first, 10) == tuple(sorted(rows, key=key)[first : first + 10])


def test_zero_padded_page_number_is_accepted() -> None:
    assert parse_list_query("page=" + "0" * 20 + "3", TOPIC_SORT_KEYS).page == 3
