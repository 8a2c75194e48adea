"""Producer state: idempotence and ongoing transactions."""
