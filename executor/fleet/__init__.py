"""Several pipelines on one real GPU pool: each is an ordinary run whose GPUs the fleet controller hands out."""
