"""The limit on a mix's throughput that follows from its sources' slots and their limits in flight."""

from dataclasses import replace
from typing import Final

from libra.job.resolved import Resolved
from libra.job.workload import opened_workload
from libra.planner.history import sizes_of
from libra.planner.problem import Problem
from libra.planner.slots import trajectory_s
from libra.workloads.mix import MixWorkload
from libra.workloads.mixing.parts import MixedSource

_NUM_SAMPLED: Final = 1024


def least_trajectory_s(job: Resolved, problem: Problem) -> float:
    """Return the fewest seconds per trajectory of the whole mix that its sources' limits allow, or 0."""
    mix = job.experiment.workload
    if not isinstance(mix, MixWorkload):
        return 0.0
    if not (mix.slots or any(each.max_in_flight or each.workload.slots for each in mix.sources.values())):
        return 0.0
    if any(getattr(each.workload, "simulated", each) is None for each in mix.sources.values()):
        return 0.0
    opened = opened_workload(job)
    assert isinstance(opened, MixedSource)
    token_s = min(each.decode_fixed_s(1) for each in problem.replicas)
    own_s, shared_s = [0.0], 0.0
    for name, fraction in mix.fractions.items():
        source, sizes = mix.sources[name], sizes_of(opened.parts[name], _NUM_SAMPLED)
        slots_s = fraction * trajectory_s(replace(problem, slots=source.workload.slots or mix.slots), sizes)
        if source.workload.slots:
            own_s.append(slots_s)
        else:
            shared_s += slots_s
        if source.max_in_flight:
            life_s = float((sizes.waits_s + token_s * sizes.output_tokens).mean())
            own_s.append(fraction * life_s / source.max_in_flight)
    return max(*own_s, shared_s)
