"""Read-only integrity checks that cross-check all redundant information in log directories."""
