"""Runs single broker components in the test's process, with fakes for their dependencies."""
