"""A minimal synchronous Kafka client for the tools, with blocking sockets, timeouts and no threads.

`ClusterClient` routes requests to brokers, leaders and coordinators and retries retriable errors. `BrokerConnection`
wraps one socket and its negotiated API versions. All failures raise a `ClientError` with a one-line, user-facing
message.
"""
