"""Runtime support: tasks, timers, executors, resource limits, logging and metric instruments."""
