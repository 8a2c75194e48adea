"""`odradek restore`: rebuilds log directories from the object store, which it only reads."""
