"""Shared test support: broker processes, Kafka's Java tools, a raw protocol client and fakes."""
