"""Reads and changes the settings of verl, from 0.2 on, and of forks that keep its keys, such as Search-R1.

Built-in defaults are those of `verl/trainer/config` at the last release of each version, up to v0.9.0.
"""

from sim.advice._readers.dialects.verl.changing import changes, modes, refusals
from sim.advice._readers.dialects.verl.keys import CLUSTER_KEYS, DIALECT, MODEL_KEY, NAME, NOT_MODELLED
from sim.advice._readers.dialects.verl.reading import read
from sim.advice._readers.dialects.verl.versions import release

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
