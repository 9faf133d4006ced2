"""Resource management for agentic RL post-training, shared by the simulator and real training.

This package makes and records scheduling decisions, and has no clock or engine of its own. Start reading at
`libra.controller`.
"""

# These must be imported first, because they install the import hooks for old module paths and compiled
# modules.
from libra.system import _moved as _moved
from libra.system import compiled as compiled
from libra.system._usercode import submitted as _submitted
from libra.system.version import __version__ as __version__

_submitted.redirect_imports()


def __getattr__(name: str) -> object:
    return _moved.moved_attribute(__name__, name)
