"""Builders and parsers of binary formats, independent of the broker's own."""
