"""Specialised codecs for Produce and Fetch, tested for equivalence with the declared codec."""
