"""Schemas for data stored in internal topics and files."""
