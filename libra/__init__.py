"""Libra: resource management for agentic RL post-training, decided by one code base in simulation and for real.

This package decides and records; it owns no clock and no engine. `libra.controller` is the place to start reading.
"""

# Before any other module: these install the finders for old import paths and for compiled modules.
from libra.system import _moved as _moved
from libra.system import compiled as compiled
from libra.system._usercode import submitted as _submitted
from libra.system.version import __version__ as __version__

_submitted.redirect_imports()


def __getattr__(name: str) -> object:
    return _moved.moved_attribute(__name__, name)
