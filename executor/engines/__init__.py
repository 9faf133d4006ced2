"""Process management, HTTP clients and the `RolloutEngines` implementation for real vLLM engines."""
