"""The trainer's side of sharing its GPUs with engines (`colocate: true`): offloading and weight sync."""
