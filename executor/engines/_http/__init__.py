"""The HTTP interface of one engine."""
