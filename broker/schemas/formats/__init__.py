"""Parses and compares Avro, Protobuf and JSON schemas, and converts their records to and from JSON values."""
