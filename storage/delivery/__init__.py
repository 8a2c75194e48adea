"""Scheduled delivery, which treats a batch's max timestamp as its delivery time and hides the batch until then.

This package maintains the delivery watermark, the offset below which consumers may read.
"""
