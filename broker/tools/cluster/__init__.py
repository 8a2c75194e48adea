"""The `odradek cluster` commands that use the database and the object store directly."""
