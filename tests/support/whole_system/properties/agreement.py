"""Without faults, and at equal speeds, the executor and the simulator give the same figures.

The two sides differ below one engine step: they order the events of one instant differently. In a job of a few dozen
trajectories, that can send a turn to another replica or a group into another batch. So a figure that misses must lie
within the tolerance of the range that the simulator itself gives when its engines' times move by that little.
"""

import math

from tests.support.whole_system.simulator_run import simulate_at_mock_speed

TOLERANCE = 0.02
_FLOORS = {
    "trained_tokens_per_s": 0.0,
    "staleness_mean": 0.1,
    "slot_wait_mean_s": 0.1,
    "evaluation_s": 1.0,
    "evaluation_hold_s": 1.0,
}
"""For each figure, the value below which the tolerance no longer shrinks with it."""
_MAX_JITTERED_RUNS = 40


def disagreements(executed, *simulated):
    """Return each figure of an executed `Run` that is more than `TOLERANCE` outside the range of simulated ones."""
    found = {}
    for name, floor in _FLOORS.items():
        real, predicted = _figure(executed, name), [_figure(run, name) for run in simulated]
        nearest = min(max(real, min(predicted)), max(predicted))
        if not abs(real - nearest) <= TOLERANCE * max(real, nearest, floor):
            found[name] = real, nearest
    return found


def check_agreement(scene, executed, simulated, file):
    """Compare two `Run`s of an experiment file, and return whether they agree without any jitter."""
    runs = [simulated]
    while (found := disagreements(executed, *runs)) and len(runs) <= _MAX_JITTERED_RUNS:
        runs.append(simulate_at_mock_speed(file, file.with_name(f"jittered-{len(runs)}"), len(runs)))
    for name, values in found.items():
        scene.require(False, f"executor and simulator disagree on {name}", *values)
    return len(runs) == 1


def _figure(run, name):
    """Return a figure of the summary. A job without evaluations has none for them."""
    value = run.summary[name]
    return 0.0 if name.startswith("evaluation") and math.isnan(value) else value
