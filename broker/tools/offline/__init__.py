"""Reads the files of a stopped broker for the other tools, and prints them for `odradek dump-log`.

This package depends only on `storage` and `protocol`, not on the rest of the broker.
"""
