"""Read APIs: Fetch, fetch sessions, ListOffsets and OffsetForLeaderEpoch."""
