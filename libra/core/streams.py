"""Independent, named random number streams derived from one seed per run.

Each consumer has its own stream, named after its purpose. If draws must not depend on the order of events,
the stream also has an index, such as a trajectory id. Adding a consumer changes no other stream, and two
policies with the same seed see the same random inputs (common random numbers).
"""

import hashlib

import numpy as np


def stream(seed: int, name: str, *indices: int) -> np.random.Generator:
    """Return a random generator determined by `seed`, `name` and `indices`, identical on all machines.

    The name is hashed with SHA-256, because `hash()` differs between processes.
    """
    digest = hashlib.sha256(name.encode()).digest()
    key = int.from_bytes(digest[:8], "little")
    return np.random.Generator(np.random.PCG64(np.random.SeedSequence(seed, spawn_key=(key, *indices))))
