"""The Elastic Hybrid Pool's trainer replicas, which run on lent GPUs and send gradients to the core trainer."""
