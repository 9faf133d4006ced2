"""The speed and overhead of the executor, on real or mock engines."""
