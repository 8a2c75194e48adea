"""Offline repair of the damage that `odradek verify` finds."""
