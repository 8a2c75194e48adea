"""Dumps log files in the format of Kafka's DumpLogSegments, or as JSON Lines."""
