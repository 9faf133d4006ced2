"""The checks that refuse a run before it takes any GPU. Start reading at `preflight`."""
