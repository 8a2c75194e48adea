"""What all users of schemas share: the child process that handles them, and the clients of a registry."""
