"""The largest Java integers, which mean "unlimited" or "never" in many configs."""

INT_MAX = 2**31 - 1
LONG_MAX = 2**63 - 1
