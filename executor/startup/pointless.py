"""Refuses settings of a new run that have no effect, or with which it cannot learn.

A resumed run keeps the settings that it began with.
"""

from typing import Final

from executor.system.launchers.steps import is_withheld
from libra.config.executor.trainer import TrainerConfig
from libra.core.errors import UserError
from libra.job.resolved import Resolved

_VISIBLE_LR: Final = 1e-3
"""The lowest learning rate at which one Adam step changes any bfloat16 weight below 0.5."""


def check_new_run(resolved: Resolved, trainer: TrainerConfig, engine_dtype: str, *, on_gpus: bool) -> None:
    """Raise UserError if a setting has no effect, or engines on GPUs would round away the trainer's updates."""
    resolved.check_effects()
    if withheld := [name for name in resolved.private["slurm"].keep_env if is_withheld(name)]:
        raise UserError(
            f"{withheld[0]} describes one step or rank, and is never passed on",
            key="slurm.keep_env",
            fix="remove it",
        )
    if on_gpus and (problem := lost_updates(trainer, engine_dtype)):
        raise UserError(problem)


def lost_updates(trainer: TrainerConfig, engine_dtype: str) -> str:
    """Return a message if casting float32 trainer weights to the engines' bfloat16 would lose small updates.

    A bfloat16 trainer avoids this problem, because it rounds updates without bias.
    """
    is_coarser = trainer.dtype == "float32" != engine_dtype
    if not is_coarser or trainer.lora or trainer.optimizer.lr >= _VISIBLE_LR:
        return ""
    return (
        "the trainer has float32, but the engines round its weights to bfloat16, which drops most updates at lr "
        f"{trainer.optimizer.lr:g}; set executor.trainer.dtype: bfloat16, or executor.engines.dtype: float32"
    )
