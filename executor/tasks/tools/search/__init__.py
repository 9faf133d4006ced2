"""The search tool, backed by a SearXNG server or a local index with a common result format."""
