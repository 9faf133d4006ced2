"""Completes a job that names only a model, a cluster and a table of rollouts, for the commands that find its setup.

The table gives the group size, the batch size and the context. A key that the job gives is never changed.
"""

from pathlib import Path
from typing import Any, Final

import numpy as np

from libra.config.document import Document, apply_overrides
from libra.config.job._short_keys import A_TABLE
from libra.config.unchecked import origin_at, router_defaults, value_at
from libra.config.validate import validate
from libra.workloads._shaping.overview import overview
from libra.workloads.formats.detect import OWN_FORMAT
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload

_ORIGIN: Final = "chosen from the table"
_CONTEXT: Final = "heterogeneous_rollout.max_model_len"
_CONTEXT_UNIT: Final = 1024
_TRIAL_TURNS: Final = 2_000
"""The turns of one simulation up to which steps are added, or a batch grows that the table does not record."""
_MOST_STEPS: Final = 6


def complete_from_table(document: Document) -> list[str]:
    """Fill in the document if its workload names only a table, and say what was chosen. Raises UserError."""
    if origin_at(document, "workload.kind") != A_TABLE:
        return []
    config = validate(TurnTableWorkload, document.tree["workload"], document, ("workload",))
    source = TurnTableSource(config, seed=0, n_samples=1, base_dir=document.folder_of(("workload", "path")))
    turns = source.turn_data()
    sizes = source.recorded_sizes()
    n_samples = _given(document, "n_samples") or int(np.bincount(sizes).argmax()) * (config.repeat or 1)
    num_groups = int((-(-sizes * (config.repeat or 1) // n_samples)).sum()) * config.num_epochs
    staleness = _given(document, "max_head_offpolicyness")
    fewest_steps = 2 * (staleness + 1)
    affordable = int(_TRIAL_TURNS / np.diff(turns.first_turn).mean())
    recorded = source.step_size()
    available = num_groups if recorded else min(num_groups, affordable // n_samples)
    groups = _groups_in_batch(recorded // n_samples, available, fewest_steps)
    batch_size = _given(document, "batch_size") or groups * n_samples
    wanted_steps = max(fewest_steps, min(_MOST_STEPS, affordable // batch_size))
    longest = int((turns.prompt_tokens + turns.output_tokens).max())
    settings = {
        "n_samples": n_samples,
        "batch_size": batch_size,
        "total_steps": max(1, min(wanted_steps, num_groups * n_samples // batch_size)),
        "max_head_offpolicyness": staleness,
        _CONTEXT: (min(longest, config.max_context_tokens or longest) // _CONTEXT_UNIT + 1) * _CONTEXT_UNIT,
    }
    in_flight = {"max_concurrent_rollouts": (staleness + 1) * batch_size}
    if "max_queue_length" in router_defaults(document):
        in_flight["heterogeneous_rollout.scheduling.max_queue_length"] = (staleness + 1) * batch_size
    chosen = _fill(document, settings)
    _fill(document, {"name": Path(config.path).name.partition(".")[0] or "table", **in_flight})
    notes = [f"workload: {line}" for line in overview([turns])] if source.format == OWN_FORMAT else []
    if chosen:
        listed = ", ".join(f"{key}={value}" for key, value in chosen.items())
        notes.append(f"chose {listed}; set any that differ in your job")
    if "batch_size" in chosen and recorded > batch_size:
        notes.append(
            f"the table's steps have {recorded:,} rollouts, but it has fewer than {fewest_steps} such steps, so a "
            "smaller batch is simulated; the best setup may differ, so give more steps, or set "
            f"batch_size={recorded} with workload.num_epochs and another output folder"
        )
    return [f"note: {note}" for note in notes]


def _groups_in_batch(recorded: int, available: int, fewest_steps: int) -> int:
    """Return the groups of a recorded step if enough such steps are available, and else a power of two."""
    most = max(1, available // fewest_steps)
    return recorded if 0 < recorded <= most else 1 << (most.bit_length() - 1)


def _given(document: Document, key: str) -> int:
    """Return a positive whole number that the job gives, or 0. Validation reports one that is malformed."""
    value = value_at(document, key)
    return value if type(value) is int and value > 0 else 0


def _fill(document: Document, settings: dict[str, Any]) -> dict[str, Any]:
    missing = {key: value for key, value in settings.items() if value_at(document, key) is None}
    apply_overrides(document, missing, _ORIGIN)
    return missing
