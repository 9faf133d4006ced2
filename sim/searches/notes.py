"""Notes on the workload, baseline and cost model, printed before a search starts."""

from functools import partial

from libra.core.findings import Finding, Level
from libra.cost.serving.sources import rollout_costs
from libra.job.choices import PLANNED
from libra.job.deriving.hardware import model_warnings
from sim.searches.rollout_notes import rollout_notes
from sim.searches.setups import SPECULATION, untried_drafts, untried_start_ahead
from sim.searches.space import Space
from sim.sweeps.opening import check_backends


def has_no_split(space: Space) -> bool:
    """Return whether the user left the train/rollout GPU split to Libra's planner.

    The search's baseline is then a setup that Libra chose.
    """
    return space.given.document.origin(("train_gpus",)) == PLANNED


def search_notes(space: Space) -> list[Finding]:
    """Return notes on the assumptions behind the search and its baseline.

    Raises:
        UserError: If the workload cannot be simulated.
    """
    given, experiment = space.given, space.given.experiment
    of_workload = check_backends([given])
    untried = [untried_drafts(given), untried_start_ahead(given)]
    untried += rollout_notes(given, may_speculate=SPECULATION in space.mechanisms)
    return [
        *of_workload,
        *(Finding.note("untried", each) for each in untried if each),
        *(Finding.note("mixed_costs", each) for each in _mixed_sources(space)),
        *(each.at(Level.NOTE) for each in model_warnings(experiment)),
    ]


def _mixed_sources(space: Space) -> list[str]:
    """Return a note if TP sizes are modelled differently, for example if only some are calibrated.

    Such differences can bias the ranking, because each setup is simulated with the costs of its own TP sizes.
    """
    experiment = space.given.experiment
    tp_sizes = sorted({plan.rollout_tp[0] for plan in (*space.splits, *space.colocations)})
    costs_for = partial(
        rollout_costs,
        experiment.hardware_config,
        space.model.problem.model,
        gpu_memory_utilization=experiment.heterogeneous_rollout.gpu_memory_utilization,
        config=experiment.cost.rollout,
    )
    fitted = experiment.cost.rollout.step_time_factors if experiment.cost.fitted_sizes else {}
    methods = {tp: "fitted to a run" if tp in fitted else costs_for([tp])[tp].method for tp in tp_sizes}
    if len(set(methods.values())) < 2:
        return []
    sources = ", ".join(f"TP {tp} {method}" for tp, method in methods.items())
    return [
        f"step times come from different sources ({sources}), which may decide between TP sizes; "
        "global_resource_planner.allowed_rollout_tp limits the search"
    ]
