"""The error of backups and their verification."""


class BackupError(Exception):
    """A backup cannot be taken or read. The message is for the operator."""
