"""Starts and prepares brokers: processes, clusters, containers and scripted stand-ins."""
