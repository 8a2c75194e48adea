"""Kafka's checkpoint and metadata file formats in log directories."""
