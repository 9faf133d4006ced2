"""Chat templates and tool calls: from messages to tokens, and back."""
