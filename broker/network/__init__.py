"""The socket layer for the Kafka protocol: listeners, connections and send queues."""
