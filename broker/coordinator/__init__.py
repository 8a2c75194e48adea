"""Group and transaction coordinators: state machines persisted in internal topics."""
