"""The table of the most common keys, which is taken from the rows of the key reference."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from tools.config_tables import table

_COMMON: Final = """
    name hardware_config cluster.num_nodes cluster.gpus_per_node model_arch_config executor.model_path
    workload.path workload.preset workload.environment workload.simulated
    total_steps batch_size n_samples max_head_offpolicyness max_concurrent_rollouts
    colocate train_gpus stream_training start_ahead.enabled
    heterogeneous_rollout.instances[].tp heterogeneous_rollout.instances[].count
    heterogeneous_rollout.max_model_len heterogeneous_rollout.gpu_memory_utilization
    executor.sampling.max_new_tokens executor.sampling.temperature executor.weight_sync.mode
    executor.trainer.optimizer.lr trainer.lora.rank seed slurm.partition slurm.time
"""
_HEADS: Final = ("key", "type", "default", "meaning")
_HEADING: Final = re.compile(r"## (?:`([^`]+)`|Top level)")
_ROW: Final = re.compile(r"\| `(\w+)` \| (.*) \|")


def key_rows(lines: Iterable[str]) -> dict[str, list[str]]:
    """Return the type, default and meaning of each key, by its dotted path. The first row of a path counts."""
    rows: dict[str, list[str]] = {}
    section = ""
    for line in lines:
        if heading := _HEADING.match(line):
            section = heading[1] or ""
        elif row := _ROW.fullmatch(line):
            rows.setdefault(f"{section}.{row[1]}".lstrip("."), row[2].replace("\\|", "|").split(" | ", 2))
    return rows


def common_keys(lines: Iterable[str]) -> Iterator[str]:
    """Yield the section with the keys that most jobs need, given the lines of the whole key reference."""
    rows = key_rows(lines)
    yield from ("## The keys that most jobs need", "")
    yield from table(_HEADS, ((f"`{key}`", *rows[key]) for key in _COMMON.split()))
