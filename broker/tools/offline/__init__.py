"""Read-only tools for the files of a stopped broker: `dump` prints them and `verify` checks them.

This package depends only on `storage` and `protocol`, not on the rest of the broker.
"""
