"""Hand-written fast path codecs for Produce and Fetch, tested for equivalence with the general codec."""
