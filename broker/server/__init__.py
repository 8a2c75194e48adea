"""Broker process: component wiring, startup and shutdown."""
