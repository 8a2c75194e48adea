"""Group, transaction and share coordinators: state machines persisted in internal topics."""
