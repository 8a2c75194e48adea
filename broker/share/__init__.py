"""The state that a partition's leader keeps for share groups (KIP-932): in-flight records and dead letters."""
