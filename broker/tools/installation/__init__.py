"""Creates a secured installation of a single node, and the files with which its users connect."""
