"""Starts or resumes job files up to the point where a run would take a GPU, and prints each one's plan as JSON.

    python drawn_resumes.py JOB.yaml...

Each run's folder lies beside its file. Earlier releases are started by the copy at 79c1cf1a.
"""

import argparse
import contextlib
import io
import json
import sys
from pathlib import Path

from executor.cli import resuming
from executor.cli.loading import load
from executor.startup.plan import make_plan
from executor.trainer.spec import running_layout
from libra.core.errors import UserError


def start(file, *sets):
    """Return the plan with which `executor run FILE` would start or resume, and all that it would print."""
    root, said = file.with_suffix(".run"), io.StringIO()
    with contextlib.redirect_stderr(said):
        resolved = load(argparse.Namespace(experiment=file, sets=list(sets), launcher=None, out=root))
        plan = make_plan(resolved, root, on_paper=True)
    resuming.open_folder(plan.resolved, root, lambda line: print(line, file=said), fresh=False).close()
    return plan, said.getvalue()


def described(plan):
    """Return the layout and the memory plan as plain data."""
    trainer, colocated = plan.trainer, plan.layout.colocated
    # Before the memory plan, a colocated optimizer was always offloaded, whatever its key said.
    has_plan = hasattr(plan, "memory_plan")
    return {
        "sizes": list(running_layout(trainer).numbers),
        "recompute": [trainer.recompute, trainer.recompute_layers, trainer.logits_chunk_tokens],
        "offloaded": bool(trainer.optimizer.optimizer_cpu_offload or (colocated and not has_plan)),
        "paused_cache": plan.memory_plan.cache_bytes if has_plan else None,
        "colocated": colocated,
        "replicas": [replica.tp for replica in plan.replicas],
        "context": plan.resolved.experiment.heterogeneous_rollout.max_model_len,
    }


if __name__ == "__main__":
    found = {}
    for name in sys.argv[1:]:
        with contextlib.suppress(UserError):
            found[name] = described(start(Path(name))[0])
    print(json.dumps(found))
