"""Schemas other than requests and responses: internal topic records, snapshots and consumer protocol payloads."""
