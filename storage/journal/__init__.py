"""The write-ahead journal of a log directory. See docs/design/adr/0045-journal.md."""
