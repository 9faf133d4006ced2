"""Records a verl job, or routes it with Libra's controller as well (docs/how-to/verl.md).

`Libra` is the Hydra callback that users name in verl's command. Start reading at `_callback.py`. Only `_hooks.py`
imports verl and Ray, and only a verl job imports that module.
"""

from executor.verl._callback import Libra

__all__ = ["Libra"]
