"""Config key definitions, config sources, validation and typed config views."""
