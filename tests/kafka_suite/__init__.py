"""Runs Apache Kafka's own integration tests against Odradek. See docs/reference/kafka-tests.md."""
