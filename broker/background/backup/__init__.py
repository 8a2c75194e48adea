"""Backups of a running single node. See docs/design/adr/0046-online-backup.md."""
