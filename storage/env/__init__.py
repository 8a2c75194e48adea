"""Injectable interfaces to the environment: file system, clock and randomness."""
