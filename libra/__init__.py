"""Libra: resource management for agentic RL post-training, decided by one code base in simulation and for real.

This package decides and records; it owns no clock and no engine. `libra.controller` is the place to start reading.
"""

# Before any other module: these install the finders for old import paths and for compiled modules.
from libra import _moved as _moved
from libra import _submitted
from libra import compiled as compiled
from libra.version import __version__ as __version__

_submitted.redirect_imports()


def __getattr__(name: str) -> object:
    return _moved.moved_attribute(__name__, name)
