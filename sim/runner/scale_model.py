"""Shrinks a large job to a scale model, in which a fraction of the replicas serves that fraction of each batch.

Each kept replica has its real size, costs and load. Concurrency limits shrink with the batch. The trainer takes the
time of the whole batch, because each simulated trajectory counts several times. Times therefore match the full job,
while counts are scaled down.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import gcd
from typing import Any, Final

from libra.core.bookkeeping.ranks import dp_ranks_by_replica, sleeping_together
from libra.core.ids import Supply
from libra.job.choices import EVERY_KIND
from libra.job.resolved import Resolved
from libra.job.workload import trains_every_group
from libra.workloads.job_load import EpisodeSlots
from libra.workloads.shaping.subsampling import ThinnedSource
from sim.backend.config import FaultConfig
from sim.backend.driver import SimulatedBackend
from sim.backend.plan import Cluster, ReplicaPlan, StepTimeModel, TrainerPlan, whole_step_s

_FEWEST_REPLICAS: Final = 2
_FEWEST_SHARED_REPLICAS: Final = 4
"""The fewest replicas of a job that trains on some of them while others serve. With two, a model's throughput was
14 % too high.
"""
_FEWEST_GROUPS: Final = 4
"""The fewest groups in a batch and in flight. With fewer, a model's throughput was off by 120 %."""
_FEWEST_SLOTS: Final = 8
"""The smallest scaled-down concurrency limit. Below it, queueing takes much longer than in the full job."""
_MAX_MISMATCH: Final = 0.02
"""How far the shares of the batch and of each kind of replica may differ, as a fraction."""

_RATES: Final = ("trained_tokens_per_s", "train_tokens_per_s", "output_tokens_per_s", "trajectories_per_h")


@dataclass(frozen=True, slots=True)
class ScaleModel:
    """A scaled-down job config and backend, simulated in place of a larger job.

    Attributes:
        share: The fraction of each batch that is simulated.
    """

    job: Resolved
    backend: SimulatedBackend
    share: float = 1.0

    def metrics(self, simulated: Mapping[str, float]) -> dict[str, float]:
        """Scale the simulated throughputs and trained token count up to the full job."""
        return {name: simulated[name] / self.share for name in (*_RATES, "trained_output_tokens")}


def scale_model(job: Resolved, backend: SimulatedBackend) -> ScaleModel:
    """Scale a job down to about 1 / `sim.scale` of its replicas, or more if so few would be inaccurate.

    A job that cannot be scaled down is returned unchanged.
    """
    experiment, cluster = job.experiment, backend.cluster
    if job.private["sim"].scale == 1 or cluster is None or not _is_scalable(job, backend):
        return ScaleModel(job, backend)
    num_groups = experiment.batch_size // experiment.n_samples
    kept = _kept_replicas(job, backend, num_groups)
    if len(kept) == len(backend.replicas):
        return ScaleModel(job, backend)
    kept_groups = round(num_groups * _gpus(kept) / _gpus(backend.replicas))
    share = kept_groups / num_groups
    waits = (
        trains_every_group(experiment) and experiment.max_head_offpolicyness <= experiment.batches_ahead + 1
    )
    model = replace(
        _with_whole_trainer(backend, cluster, kept, share),
        replicas=kept,
        dedicated_replicas=tuple(
            each.replica_id for each in kept if each.replica_id in backend.dedicated_replicas
        ),
        workload=ThinnedSource(backend.workload, num_groups, kept_groups, keeps_slowest=waits),
        slots=backend.slots and _fewer_slots(backend.slots, cluster.num_nodes, share),
    )
    return ScaleModel(job.vary(_smaller(job, share), "the scale model", keeps=EVERY_KIND), model, share)


def _is_scalable(job: Resolved, backend: SimulatedBackend) -> bool:
    """Return whether nothing in the job depends on its absolute size."""
    return (
        job.experiment.training
        and backend.workload.supply is Supply.PULL
        and (backend.evaluation, backend.max_prompts, backend.mix) == (None, None, None)
        and job.private["sim"].faults == FaultConfig()
        and "planning" not in job.policies
        and not any(each.entry.is_own for each in job.policies.values())
    )


def _gpus(replicas: Sequence[ReplicaPlan]) -> int:
    return sum(each.tp for each in replicas)


def _is_shared(backend: SimulatedBackend, replica: ReplicaPlan) -> bool:
    return backend.colocated and replica.replica_id not in backend.dedicated_replicas


def _kept_replicas(job: Resolved, backend: SimulatedBackend, num_groups: int) -> list[ReplicaPlan]:
    """Return the fewest replicas that keep the job's proportions of TP sizes and colocation, and get whole groups."""
    experiment, slots = job.experiment, backend.slots
    kinds: dict[tuple[bool, int], list[ReplicaPlan]] = {}
    for each in backend.replicas:
        kinds.setdefault((_is_shared(backend, each), each.tp), []).append(each)
    in_flight = experiment.max_concurrent_rollouts // experiment.n_samples
    least = max(1 / job.private["sim"].scale, _FEWEST_GROUPS / min(num_groups, max(1, in_flight)))
    if slots is not None and backend.cluster is not None:
        limits = (slots.num_calls(backend.cluster.num_nodes), slots.rewards)
        least = max([least, *(_FEWEST_SLOTS / each for each in limits if each)])
    takes_turns = experiment.colocate and (experiment.stream_training or experiment.dedicated_replicas)
    for count in range(_FEWEST_SHARED_REPLICAS if takes_turns else _FEWEST_REPLICAS, len(backend.replicas)):
        share = count / len(backend.replicas)
        sizes = [*map(len, kinds.values()), num_groups]
        if share >= least and all(
            abs(round(share * each) / (share * each) - 1) <= _MAX_MISMATCH for each in sizes
        ):
            kept = (each for alike in kinds.values() for each in alike[: round(share * len(alike))])
            return sorted(kept, key=lambda each: each.replica_id)
    return backend.replicas


def _smaller(job: Resolved, share: float) -> dict[str, Any]:
    """Return config overrides that scale the batch size and the in-flight limits by `share`."""
    experiment, n_samples = job.experiment, job.experiment.n_samples

    def whole_groups(count: int) -> int:
        return max(1, round(count * share / n_samples)) * n_samples

    in_flight = whole_groups(experiment.max_concurrent_rollouts)
    settings = {"batch_size": whole_groups(experiment.batch_size), "max_concurrent_rollouts": in_flight}
    if (ahead := experiment.start_ahead).max_environments is not None:
        waiting = ahead.max_environments - ahead.evaluation_environments - experiment.max_concurrent_rollouts
        others = ahead.evaluation_environments + round(share * max(0, waiting))
        settings["start_ahead.max_environments"] = in_flight + others
    if experiment.trainer.mini_batches > 1:  # The policies only ask whether there are several.
        num_groups = settings["batch_size"] // n_samples
        settings["trainer.mini_batches"] = min(experiment.trainer.mini_batches, num_groups)
    return settings


def _fewer_slots(slots: EpisodeSlots, num_nodes: int, share: float) -> EpisodeSlots:
    """Scale the tool and reward concurrency limits by `share`, merging per-node limits into one global limit."""
    calls, rewards = (each and round(share * each) for each in (slots.num_calls(num_nodes), slots.rewards))
    calls_per_s = slots.calls_per_s and share * slots.calls_per_s
    return replace(slots, calls=calls, calls_per_node=None, calls_per_s=calls_per_s, rewards=rewards)


def _with_whole_trainer(
    backend: SimulatedBackend, cluster: Cluster, kept: Sequence[ReplicaPlan], share: float
) -> SimulatedBackend:
    """Return `backend` with a trainer that takes a full batch's time to train on the fraction `share` of a batch."""
    layout, ranks_each = cluster.train_layout, 1
    if backend.colocated:
        # The controller sees one DP rank for each set of the kept replicas that sleep together.
        places = [
            (each.replica_id, each.tp, each.node_id) for each in backend.replicas if _is_shared(backend, each)
        ]
        own = [each for each in kept if _is_shared(backend, each)]
        num_ranks = gcd(len(sleeping_together(dp_ranks_by_replica(layout, places))), len(own))
        ranks_each = layout[3] // num_ranks
        layout = (_gpus(own) // num_ranks, 1, 1, num_ranks, 1, 1, *layout[6:])

    def whole[ItemT](items: Sequence[ItemT]) -> list[ItemT]:
        count = round(len(items) / share)
        return [items[i * len(items) // count] for i in range(count)]

    step_s, part_s, shared_s = backend.trainer.step_s, backend.trainer.part_s, backend.trainer.shared_s
    trainer = TrainerPlan(
        StepTimeModel(step_s, lambda lengths: whole_step_s(step_s, whole(lengths))),
        backend.trainer.publish_s,
        part_s and (lambda lengths, ranks, last: part_s(whole(lengths), ranks * ranks_each, last)),
        shared_s
        and (
            lambda groups, ranks, streamed, last: shared_s(whole(groups), ranks * ranks_each, streamed, last)
        ),
    )
    return replace(backend, cluster=replace(cluster, train_layout=layout), trainer=trainer)
