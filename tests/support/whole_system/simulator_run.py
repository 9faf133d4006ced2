"""Simulates a job on a cluster that has the speeds of the mocks."""

import random
from dataclasses import replace

from libra.config.document import load_document
from libra.cost.serving.step_time import ReplicaCost
from libra.job.resolve import resolve
from libra.record.reader import Run
from sim.backend.cluster import build_backend
from sim.backend.config import SimConfig
from sim.backend.plan import TrainerPlan
from sim.engine.clock import to_ticks
from sim.engine.cost import CostTable
from sim.runner.simulation import simulate
from tests.support.whole_system import speeds

MAX_JITTER_S = speeds.engine_step_s(0)


def simulate_at_mock_speed(file, out, jitter_seed=0):
    """Simulate an experiment file into the folder `out`, and return its `Run`.

    With a `jitter_seed`, each duration of the engines is up to `MAX_JITTER_S` off, and the step time up to 3 %,
    which is about the difference between two replicas.
    """
    resolved, rng = resolve(load_document(file), {"sim": SimConfig}), random.Random(jitter_seed)

    def jitter():
        return rng.uniform(-1, 1) if jitter_seed else 0.0

    experiment, backend = resolved.experiment, build_backend(resolved)
    is_direct, num_publications = resolved.executor.weight_sync.mode == "direct", 1
    if experiment.colocate and is_direct:  # The handover needs no publication; only dedicated replicas do.
        num_publications = int(bool(experiment.dedicated_replicas))
    backend = replace(
        backend,
        replicas=[_at_mock_speed(each, jitter) for each in backend.replicas],
        trainer=TrainerPlan(
            step_s=lambda num_tokens, _: speeds.train_s(num_tokens, updates=True),
            part_s=lambda lengths, _, is_last: speeds.train_s(sum(lengths), updates=is_last),
            publish_s=speeds.PUBLISH_S * num_publications,
        ),
    )
    simulate(resolved, out, backend=backend, overwrite=True)
    return Run.open(out)


def _at_mock_speed(replica, jitter):
    step_s, spec = speeds.engine_step_s(replica.replica_id) * (1 + 0.03 * jitter()), replica.spec
    cost = ReplicaCost("mock", "mock", 1, step_s, 0, 0, step_s, 0, 0, 0, 0, 1 << 24, async_scheduling=False)
    cost = replace(cost, resubmission_s=0.0, resubmission_wait_s=0.0)
    table = CostTable.from_cost(cost, spec.max_num_seqs)
    table.resubmission_token = 0  # No ReplicaCost gives this, and the mocks do not hash a continued prompt.
    return replace(
        replica,
        cost=table,
        spec=replace(spec, num_blocks=4096, max_num_batched_tokens=1 << 22),
        load_t=to_ticks(speeds.LOAD_S + MAX_JITTER_S * jitter()),
        sleep_t=to_ticks(speeds.SLEEP_S + MAX_JITTER_S * jitter()),
        wake_t=to_ticks(speeds.LOAD_S + MAX_JITTER_S * jitter()),
    )
