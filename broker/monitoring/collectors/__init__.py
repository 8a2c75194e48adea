"""Collectors that bind each metric in the catalog to the broker state it is read from."""
