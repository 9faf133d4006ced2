"""Container runtime support: command lines, scripts, environment variables and isolation checks."""
