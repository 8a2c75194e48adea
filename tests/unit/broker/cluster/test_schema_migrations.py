"""The schema changes only through new migrations. See docs/contributing/maintenance.md."""

from __future__ import annotations

import re
from hashlib import sha256
from pathlib import Path

from odradek.broker.cluster.schema import FIRST_VERSION, MIGRATIONS, SCHEMA_VERSION
from tests.support.brokers.process import ROOT

CHECKSUMS = Path(__file__).with_name("migrations.sha256")
DDL = re.compile(r"\b(CREATE|ALTER|DROP) (OR REPLACE |UNIQUE |UNLOGGED )?(TABLE|INDEX|FUNCTION|VIEW|TYPE|TRIGGER)\b")


def test_migrations_are_recorded_and_unchanged() -> None:
    recorded = {name: checksum for checksum, name in map(str.split, CHECKSUMS.read_text().splitlines())}
    actual = {file.name: sha256(file.read_bytes()).hexdigest() for file in MIGRATIONS.values()}
    assert recorded.items() <= actual.items(), "existing databases would miss this change; add a migration instead"
    assert recorded == actual, "run `make record-migrations`"


def test_migrations_have_consecutive_numbers() -> None:
    numbers = sorted(int(path.name[:3]) for path in (ROOT / "broker/cluster/migrations").glob("*.sql"))
    assert numbers == list(range(FIRST_VERSION, SCHEMA_VERSION + 1))


def test_brokers_change_the_schema_only_in_migrations() -> None:
    assert not [path for path in (ROOT / "broker/cluster").rglob("*.py") if DDL.search(path.read_text())]
