"""Client and connection quotas: limits, usage tracking and throttle times."""
