"""Cluster mirroring with identical offsets (ADR 37). Imported only when a mirror exists or is requested."""
