"""Group coordinator APIs: membership, committed offsets and administration."""
