"""Config sources other than the user's file: Python arguments and environment variables."""
