"""Read-only integrity checks of log directories.

Besides checking CRCs, they compare indexes, producer snapshots and checkpoints with the logs that they describe.
"""
