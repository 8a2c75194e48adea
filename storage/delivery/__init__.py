"""Scheduled delivery: the delivery watermark of a log and the scans that advance it."""
