"""Kafka API handlers, the handler table and the request dispatcher."""
