"""Infrastructure shared by all coordinators: shard loading, writes, timers and internal topics."""
