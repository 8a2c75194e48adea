"""Generates the Grafana dashboards: `python docker/grafana/generator` (run by `make docs`)."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from boards import cluster, groups, mirrors, overview, process, requests, security, storage, tiered, topics
from shapes import render

DASHBOARDS = (
    overview.BOARD,
    topics.BOARD,
    groups.BOARD,
    storage.BOARD,
    requests.BOARD,
    process.BOARD,
    security.BOARD,
    tiered.BOARD,
    cluster.BOARD,
    mirrors.BOARD,
)


def main(directory: Path) -> None:
    """Write each dashboard to `<uid>.json` in the directory."""
    for dashboard in DASHBOARDS:
        text = json.dumps(render(dashboard), indent=2, ensure_ascii=False)
        (directory / f"{dashboard.uid}.json").write_text(f"{text}\n", encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).resolve().parents[1] / "dashboards")
