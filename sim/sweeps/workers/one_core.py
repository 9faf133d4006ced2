"""Adapts `slurm.options`, which may be sized for the training job, to a single-process simulation."""

import re
from collections.abc import Sequence

from libra.system.slurm.options import (
    CORE_OPTIONS,
    GPU_OPTIONS,
    SHAPE_OPTIONS,
    SbatchOption,
    names_gpu,
    parse_options,
)


def for_one_core(options: Sequence[str]) -> tuple[str, ...]:
    """Reduce `sbatch` options to suit a one-core job.

    Requests for GPUs, whole nodes, all memory or multiple tasks are removed. If any is present, the options
    were sized for training, so CPU core requests are removed too. Other entries are kept verbatim.
    """
    has_real_size = any(map(_is_for_training_job, parse_options(options)))
    kept: list[str] = []
    for entry in options:
        parsed = [part for each in parse_options([entry]) for part in _split_off_gpus(each)]
        unwanted = [
            each
            for each in parsed
            if _is_for_training_job(each) or (has_real_size and each.name in CORE_OPTIONS)
        ]
        kept += [str(each) for each in parsed if each not in unwanted] if unwanted else [entry]
    return tuple(kept)


def _is_for_training_job(option: SbatchOption) -> bool:
    is_all_memory = option.name == "--mem" and bool(re.fullmatch(r"0+[A-Za-z]*", option.value))
    return option.name in (*GPU_OPTIONS, *SHAPE_OPTIONS) or names_gpu(*option) or is_all_memory


def _split_off_gpus(option: SbatchOption) -> list[SbatchOption]:
    """Split an option like `--gres=gpu:8,scratch:10` in two, so that the non-GPU resources can be kept."""
    entries = option.value.split(",")
    gpus = [each for each in entries if names_gpu(option.name, each)]
    others = [each for each in entries if each not in gpus]
    if not (gpus and others):
        return [option]
    return [option._replace(value=",".join(part)) for part in (gpus, others)]
