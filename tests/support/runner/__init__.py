"""Test selection, scheduling, prerequisites, ports and waiting."""
