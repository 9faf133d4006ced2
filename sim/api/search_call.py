"""`sim.search`, which finds a job's fastest GPU layout and scheduling settings by simulation."""

from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from libra.core.errors import UserError
from libra.core.names import explains_keywords
from libra.job.sources.arguments import (
    BackendName,
    Experiment,
    Policy,
    chosen_backend,
    given_document,
    put_policies,
)
from libra.usercode.edits import reload_edited
from sim.api.arguments import BACKENDS
from sim.searches.halving import DEFAULT_CANDIDATES
from sim.searches.result import SearchResult
from sim.searches.searching import SearchOptions, prepared_search, run_search
from sim.searches.setups import KEEPABLE, keepable_name
from sim.sweeps.workers.choice import open_backend
from sim.sweeps.workers.parallelism import local_backend, num_jobs


@explains_keywords
def search(
    experiment: Experiment,
    policy: Policy | None = None,
    *,
    config: Any = None,
    set: Mapping[str, Any] | None = None,
    seed: int | None = None,
    out: str | Path | None = None,
    admission: Policy | None = None,
    planner: Policy | None = None,
    training: Policy | None = None,
    candidates: int = DEFAULT_CANDIDATES,
    steps: int | None = None,
    seeds: int | None = None,
    keep: Iterable[str] = (),
    static: bool = False,
    fp8: bool = False,
    jobs: int | None = None,
    backend: BackendName = "local",
    fresh: bool = False,
    allow_other_data: bool = False,
    choices: bool = True,
) -> SearchResult:
    """Find a job's fastest setup, print it with its alternatives, and write each as a job file.

    The search runs its rounds from this process, so an interrupt cancels them. The same call resumes it.

    Args:
        experiment: The job, as in `run`.
        policy: A router that every setup uses, as in `run`.
        config: The policy's settings, as in `run`.
        set: Config overrides by dotted key, like `--set`.
        seed: The first random seed. The default is the job's.
        out: The search's folder, which gets `best.yaml`. The default is `runs/NAME-search`.
        admission: An admission policy that every setup uses.
        planner: A planner that every setup uses. With a planner, `colocate` is not varied.
        training: A training policy that every setup uses.
        candidates: The number of setups in the first round. Fewer make the search faster.
        steps: The number of train steps in the last round of the ranking. The figures that a search reports are
            always estimates of the whole job.
        seeds: The number of new seeds on which the winner is confirmed. The default is 2 to 5, as many as a clear
            verdict needs.
        keep: The aspects that must stay as the job has them, such as `"concurrency"`. `libra search --help`
            lists them.
        static: Whether to vary only the placement, TP size, concurrency and sync mode.
        fp8: Whether to try FP8 rollouts too, which change what is sampled.
        jobs: The number of parallel simulations, as in `sweep`.
        backend: Where the simulations run, as in `sweep`.
        fresh: Whether to replace a search that is already in `out`.
        allow_other_data: Whether a setup may win by training on shorter samples, or by discarding more
            prompts.
        choices: Whether to also find the best setups with more staleness, fewer GPUs and more sandboxes.

    Raises:
        UserError: If the input is invalid.

    Examples:
        >>> import sim
        >>> found = sim.search("tutorial", candidates=2, steps=1, seeds=2, choices=False)
        winner: ...
        >>> found.job.name
        'best.yaml'
    """
    chosen = chosen_backend(backend, BACKENDS)
    jobs = num_jobs(jobs)
    kept = [keepable_name(name) for name in ([keep] if isinstance(keep, str) else keep)]
    if unknown := [name for name in kept if name not in KEEPABLE]:
        raise UserError(
            f"keep=: {unknown[0]!r} cannot be kept; give some of {', '.join(KEEPABLE)}, or limit the TP sizes by "
            "global_resource_planner.allowed_rollout_tp"
        )
    if static and planner is not None:
        raise UserError("static=True: would switch the planner off; leave out one of them")
    named = {"router": policy, "admission": admission, "colocate": planner}
    kept += [name for name, each in named.items() if each is not None]
    reload_edited(experiment, policy, set, admission, planner, training)
    document = given_document(experiment, set, seed)
    put_policies(
        document,
        {"routing": policy, "admission": admission, "planning": planner, "training": training},
        config,
    )
    folder = None if out is None else Path(out)
    options = SearchOptions(
        folder, candidates, steps, seeds, kept, static, fp8, fresh, allow_other_data, choices
    )
    given, space = prepared_search(document, options)
    if chosen.kind == "local":
        local = local_backend(jobs)
        return run_search(given, space, options, lambda _: local)
    return run_search(given, space, options, partial(open_backend, chosen, jobs, document))
