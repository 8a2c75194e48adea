"""Admin APIs: topics, partitions, configs, log directories, security, quotas and the cluster."""
