"""Config sources other than the user's file: Python arguments, environment variables and bundled examples."""
