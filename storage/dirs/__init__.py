"""Management of log directories and the partition logs they contain."""
