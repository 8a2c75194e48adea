"""Record batch parsing, validation, building and compression."""
