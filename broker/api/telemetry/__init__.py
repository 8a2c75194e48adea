"""Client telemetry (KIP-714): API handlers, subscriptions, payload decoding and metric storage."""
