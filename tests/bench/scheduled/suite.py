"""Measures scheduled delivery.

On a topic with delivery.mode=scheduled, a batch is pending (hidden from consumers) until its timestamp plus a clock
uncertainty margin has passed. It is then due, and the broker releases it, that is, makes it visible. The delivery
watermark is the offset of the first pending batch, and consumers cannot read past it. Lateness is the time from
becoming due until a consumer receives the batch.
"""

from tests.bench.scheduled import pending

PARTS = {"pending": pending.run}
