"""The largest Java integers, which mean "unlimited" or "never" in many configs."""

INT_MAX = 2**31 - 1
LONG_MAX = 2**63 - 1

COMPATIBILITY_LEVELS = (
    "NONE",
    "BACKWARD",
    "FORWARD",
    "FULL",
    "BACKWARD_TRANSITIVE",
    "FORWARD_TRANSITIVE",
    "FULL_TRANSITIVE",
)
"""The rules by which a schema registry can compare a new schema with the earlier versions of its subject."""
