"""Measures single features of one broker, each part with its own targets. Select parts with --only."""

from tests.bench.micro import (
    dev,
    fixtures,
    footprint,
    groups,
    maintenance,
    recovery,
    restart,
    scrape,
    throughput,
    transactions,
    writeback,
)

PARTS = {
    "footprint": footprint.run,
    "dev": dev.run,
    "fixtures": fixtures.run,
    "produce": throughput.run_produce,
    "fetch": throughput.run_fetch,
    "recovery": recovery.run,
    "restart": restart.run,
    "scrape": scrape.run,
    "compaction": maintenance.run_compaction,
    "move": maintenance.run_move,
    "writeback": writeback.run,
    "heartbeats": groups.heartbeats,
    "rebalances": groups.rebalances,
    "commits": groups.commits,
    "transactions": transactions.run,
}
