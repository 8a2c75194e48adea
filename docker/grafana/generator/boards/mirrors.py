"""The mirroring dashboard."""

from __future__ import annotations

from shapes import RED, YELLOW, Dashboard, Panel, Row, per_second, series, stat, time_series

FAILED, MAX_LAG = series("odradek_mirror_failed_partitions"), series("odradek_mirror_max_lag_seconds")


def _by(label: str, title: str, help: str, expression: str, unit: str = "short", width: int = 8) -> Panel:
    """Show the ten largest values by a label. Times are maxima, and other values are sums."""
    query = f"topk(10, {'max' if unit == 's' else 'sum'} by ({label}) ({expression}))"
    return time_series(title, help, (query, "{{" + label + "}}"), unit=unit, width=width)


_HEALTH = (
    stat(
        "Failed partitions",
        "Partitions that have diverged from the source and wait for an operator.",
        f"sum({FAILED})",
        thresholds=((1, RED),),
        width=6,
    ),
    stat(
        "Retrying partitions",
        "Partitions whose latest fetch failed, or whose source has not responded yet.",
        f"sum({series('odradek_mirror_retrying_partitions')})",
        thresholds=((1, YELLOW),),
        width=6,
    ),
    stat(
        "Synchronisation errors",
        "Current errors in synchronising topics, configs, group offsets and ACLs.",
        f"sum({series('odradek_mirror_sync_errors')})",
        thresholds=((1, YELLOW),),
        width=6,
    ),
    stat(
        "Largest lag",
        "The largest lag of the partitions that are being copied.",
        f"max({MAX_LAG})",
        unit="s",
        thresholds=((60, YELLOW),),
        width=6,
    ),
    _by("state", "Partitions by state", "Excludes promoted partitions.", series("odradek_mirror_partitions")),
    _by("reason", "Failed partitions by reason", "The console's Mirrors page names the partitions.", FAILED),
    _by(
        "instance",
        "Incomplete topics",
        "Topics that have missed tombstones or unread records.",
        series("odradek_mirror_incomplete_topics"),
    ),
)

_PROGRESS = (
    _by("mirror", "Lag in time", "Grows while the source is unreachable.", MAX_LAG, "s"),
    _by("mirror", "Lag in records", "As of the latest fetch.", series("odradek_mirror_lag_records")),
    _by("mirror", "Copy rate", "Bytes copied per second.", per_second("odradek_mirror_copied_bytes_total"), "Bps"),
    _by(
        "topic",
        "Lag in time by topic",
        "The ten topics with the largest lag, including paused and failed ones.",
        series("odradek_mirror_partition_lag_seconds"),
        "s",
        width=12,
    ),
    _by(
        "topic",
        "Lag in records by topic",
        "The ten topics with the most offsets that remain to be copied.",
        series("odradek_mirror_partition_lag_records"),
        width=12,
    ),
)

BOARD = Dashboard(
    "odradek-mirrors",
    "Odradek: mirrors",
    "Topics that are copied from other clusters. Empty for a broker without mirrors.",
    (Row("Health", _HEALTH), Row("Progress", _PROGRESS)),
)
