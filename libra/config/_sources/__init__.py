"""Where settings come from besides the user's file: Python arguments, variables and shipped examples."""
