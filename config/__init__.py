"""Config key definitions, config sources, validation and typed configs."""
