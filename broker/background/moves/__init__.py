"""Moves of replicas between log directories (AlterReplicaLogDirs, KIP-113)."""
