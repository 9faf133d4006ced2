"""The Python interface to `libra advise`."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from libra.core.errors import worded_for_python
from libra.job.sources.arguments import plain
from sim.advice.request import Request, read_inputs

if TYPE_CHECKING:
    from sim.advice.result import Advice


@worded_for_python()
def advise(
    file: str | Path | None = None,
    *,
    gpu: str | None = None,
    gpus: int | None = None,
    model: str | None = None,
    mean_response_tokens: float | None = None,
    mean_prompt_tokens: float | None = None,
    workload: str | Path | None = None,
    log: str | Path | None = None,
    steps: int | None = None,
    price: float | None = None,
    max_staleness: int | None = None,
    set: Mapping[str, Any] | None = None,
    out: str | Path | None = None,
    progress: bool = False,
    acceptance: str | Path | None = None,
    mean_turns: float | None = None,
    framework_version: str | None = None,
) -> "Advice":
    """Find faster setups for a training job, with their predicted hours, cost and changed flags.

    Response lengths come from `mean_response_tokens`, `workload` or `log`, or else from `file` if it has them.

    Args:
        file: A launch script or YAML file for verl, EasyR1, slime, NeMo RL or TRL, a Python file with a TRL
            trainer, a log with the job's config, a verl job's record, a Libra experiment, or an example's
            name. It is never executed. If omitted, `model` and `gpus` describe the job.
        workload: A preset or a trace.
        log: A training log, whose stage times also calibrate the costs.
        price: The cost of one GPU-hour.
        max_staleness: The largest staleness bound to compare, by default 2. The job's own is compared too.
        set: Overrides for script variables or framework keys.
        out: The folder for the modified files and the report. If omitted, nothing is written.
        acceptance: A file from `libra acceptance`, which lets Libra's executor use speculative decoding.
        mean_turns: The mean number of model turns per trajectory.
        framework_version: A version such as `0.4.1`, if the files do not reveal it.

    Raises:
        UserError: If an input is invalid or no setup can run.
    """
    sets = {str(key): _as_text(value) for key, value in (set or {}).items()}
    request = Request(
        None if file is None else Path(file),
        gpu,
        plain(gpus, "gpus"),
        model,
        plain(mean_response_tokens, "mean_response_tokens"),
        plain(mean_prompt_tokens, "mean_prompt_tokens"),
        None if workload is None else str(workload),
        None if log is None else Path(log),
        plain(steps, "steps"),
        plain(price, "price"),
        plain(max_staleness, "max_staleness"),
        sets,
        None if acceptance is None else Path(acceptance),
        plain(mean_turns, "mean_turns"),
        None if framework_version is None else str(framework_version),
    )
    inputs = read_inputs(request)
    # Imported after validation, because the simulator is slow to load.
    from sim.advice.advising import advice_for

    advice = advice_for(inputs, progress=progress)
    if out is not None:
        advice.write(out)
    return advice


def _as_text(value: Any) -> str:
    return str(value) if isinstance(value, str | Path) else json.dumps(plain(value, "set"))
