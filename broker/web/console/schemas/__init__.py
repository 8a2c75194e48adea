"""The pages of the schema registry, and the console's access to it."""
