"""Consumer group lag in offsets and in seconds, computed on demand without blocking the event loop."""
