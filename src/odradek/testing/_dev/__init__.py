"""`odradek dev`: an embedded broker whose controls are served over HTTP (ADR 42)."""
