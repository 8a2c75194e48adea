"""Scheduled delivery, which hides each batch from consumers until the time in its timestamp.

This package maintains the delivery watermark, the offset below which consumers may read.
"""
