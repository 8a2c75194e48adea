"""Command-line tools, the client they use, and offline inspection of log directories."""
