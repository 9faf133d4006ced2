"""The verl integration, which records a verl job and can also route its rollout requests.

See docs/how-to/verl.md. `Libra` is the Hydra callback that users add to verl's command. Start reading at
`callback.py`. Only `hooks.py` imports verl and Ray at module level, and only a verl job imports that module.
"""

from executor.verl.callback import Libra

__all__ = ["Libra"]
