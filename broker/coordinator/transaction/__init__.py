"""Transaction coordinator: producer ids, fencing, transaction state and markers."""
