"""The record browser: lists, searches and shows the records of a topic."""
