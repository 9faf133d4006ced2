"""The `plan` command, which allocates GPUs between training and rollout."""
