"""Searching as a tool: one shape of results, from a SearXNG server or an index of one's own."""
