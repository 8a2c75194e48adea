"""`odradek backup`: the download of a backup, and its restore."""
