"""The HTTP client and wire format for one vLLM engine."""
