"""Transaction APIs for producers and administrators."""
