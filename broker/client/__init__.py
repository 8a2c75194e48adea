"""The Kafka client of the tools, the test fixture, the console and the brokers of a cluster.

- Without I/O: `connection_state` (framing, API versions, SASL), `requests` and `offset_reset`.
- Blocking: `BrokerConnection` wraps one socket. `ClusterClient` routes requests to brokers, leaders and coordinators
  and retries retriable errors. The producer, the consumer and the admin operations are built on it.
- asyncio: `AsyncConnection`. Code in the broker does its own routing, because it has the metadata image.

A `ClientError` has a one-line, user-facing message.
"""
