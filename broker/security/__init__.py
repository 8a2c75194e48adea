"""Authentication (TLS and SASL), authorization and the audit log."""
