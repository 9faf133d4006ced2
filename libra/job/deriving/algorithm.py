"""The defaults and constraints implied by a job's advantage estimator and loss, for simulator and executor.

A custom estimator declares its properties in lines such as `my_estimator.skips_equal_rewards = True`. Its
source is parsed but never run here, because it may import torch, which the simulator does not need.
"""

import ast
import importlib.util
from dataclasses import fields
from pathlib import Path
from typing import Final

from libra.config.executor.algorithms import ESTIMATORS, LOSSES, Traits
from libra.config.unchecked import origin_at
from libra.core.errors import UserError
from libra.job.spec.sections import GrpoSpec
from libra.job.spec.spec import Spec
from libra.usercode.loading import is_file, located

SECTION: Final = "executor.trainer.grpo"


_CLIP_RANGES: Final = {"gspo": (3e-4, 4e-4), "cispo": (1.0, 4.0)}
"""The default (low, high) clip range of each loss. GSPO's is from arXiv:2507.18071. CISPO has no lower bound
(arXiv:2506.13585), and 5 is one of the upper bounds that arXiv:2510.13786 found equally good.
"""


def traits_of(name: str) -> Traits:
    """Return an advantage estimator's declared properties, raising UserError if its source cannot be parsed."""
    if name in ESTIMATORS:
        return ESTIMATORS[name]
    keys = {f"{name.rpartition(':')[2]}.{each.name}": each.name for each in fields(Traits)}
    return Traits(
        **{
            keys[target]: bool(line.value.value)
            for line in parsed_source(name).body
            if isinstance(line, ast.Assign) and isinstance(line.value, ast.Constant)
            for target in map(ast.unparse, line.targets)
            if target in keys
        }
    )


def parsed_source(name: str) -> ast.Module:
    """Parse the source file of a user's function, specified as `file.py:function` or `module:function`.

    Raises:
        UserError: If the file is unreadable, is invalid or lacks the function.
    """
    source, _, function = name.rpartition(":")
    try:
        spec = None if is_file(source) else importlib.util.find_spec(source)
        tree = ast.parse(Path(spec.origin if spec and spec.origin else source).read_bytes(), source)
    except SyntaxError as error:
        raise UserError(f"{source}:{error.lineno}: {error.msg}; fix the file") from None
    except (OSError, ImportError, ValueError):
        raise UserError(
            f"{source} cannot be read; name a file relative to the experiment file, or a module on PYTHONPATH"
        ) from None
    names = {getattr(node, field, None) for node in ast.walk(tree) for field in ("name", "asname", "id")}
    if names.isdisjoint((function, "*")):
        raise UserError(f"{source} has no function {function!r}; name one that it defines")
    return tree


def checked_estimator(spec: Spec) -> Traits:
    """Validate the job's advantage estimator and loss, and return the estimator's properties.

    Raises:
        UserError: If either cannot be found or conflicts with other settings.
    """
    grpo, traits = spec.executor.trainer.grpo, ESTIMATORS["grpo"]
    for key, name in (("loss", grpo.loss), ("advantage", grpo.advantage)):
        dotted = f"{SECTION}.{key}"
        folder = spec.document.folder_of(tuple(dotted.split(".")))
        try:
            if name and key == "advantage":
                traits = traits_of(located(name, folder))
            elif name and name not in LOSSES:
                parsed_source(located(name, folder))
        except UserError as error:
            raise UserError(error, place=origin_at(spec.document, dotted), key=dotted) from None
    if grpo.advantage not in (None, "grpo") and grpo.normalize_advantage_std is not None:
        problem = f"applies only to advantage grpo, not {grpo.advantage}; leave it out"
        raise spec.error(f"{SECTION}.normalize_advantage_std", problem)
    if traits.needs_whole_batch and spec.experiment.stream_training:
        raise spec.error(
            "stream_training",
            f"true, but advantage {grpo.advantage} needs the whole batch before its first gradient; set "
            "stream_training to false",
        )
    return traits


def derive_loss_defaults(grpo: GrpoSpec) -> None:
    """Set the unset settings that the job's advantage estimator and loss imply."""
    if grpo.loss == "cispo" or (grpo.advantage == "dr_grpo" and grpo.loss != "gspo"):
        usual = "sequence_mean" if grpo.fixed_length_tokens else "token_mean"
        grpo.loss_aggregation = grpo.loss_aggregation or usual
    if grpo.loss in _CLIP_RANGES and grpo.clip is None:
        grpo.clip, high = _CLIP_RANGES[grpo.loss]
        grpo.clip_high = high if grpo.clip_high is None else grpo.clip_high
