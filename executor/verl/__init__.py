"""The verl integration, which records a verl job and can also route its rollout requests.

See docs/how-to/verl.md. `Libra` is the Hydra callback that users add to verl's command. Start reading at
`_callback.py`. Only `_hooks.py` imports verl and Ray, and only a verl job imports that module.
"""

from executor.verl._callback import Libra

__all__ = ["Libra"]
