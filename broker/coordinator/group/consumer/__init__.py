"""Consumer group protocol (KIP-848): server-side assignment and per-member reconciliation."""
