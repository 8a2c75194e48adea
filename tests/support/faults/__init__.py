"""Injects faults into disks, files, networks and requests."""
