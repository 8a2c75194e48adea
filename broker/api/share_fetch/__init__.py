"""ShareFetch and ShareAcknowledge (KIP-932), and their sessions.

Only `routes` is imported at startup.
"""
