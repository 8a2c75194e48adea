"""Cluster snapshots: copies of the database in the object store, from which a lost database is restored."""
