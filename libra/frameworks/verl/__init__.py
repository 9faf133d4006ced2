"""Reading and editing the configs of verl 0.2 and later, and of compatible forks like Search-R1.

Built-in defaults come from `verl/trainer/config` at the last release of each version, up to v0.9.0.
"""

from libra.frameworks.verl.deployment import changes, modes, refusals
from libra.frameworks.verl.keys import CLUSTER_KEYS, DIALECT, MODEL_KEY, NAME, NOT_MODELLED, release
from libra.frameworks.verl.reading import read

__all__ = [
    "CLUSTER_KEYS",
    "DIALECT",
    "MODEL_KEY",
    "NAME",
    "NOT_MODELLED",
    "changes",
    "modes",
    "read",
    "refusals",
    "release",
]
