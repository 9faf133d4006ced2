"""`sim.advise`, the Python form of `libra advise`."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from libra.config._sources.arguments import plain
from libra.core.errors import worded_for_python
from sim.advice._request import Request, read_inputs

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
    """Find faster setups of a training job, with their hours, cost and changed flags. Raises UserError.

    file: a launch script or YAML file of verl, EasyR1, slime, NeMo RL or TRL, a Python file with TRL's trainer, a log
    with the job's configuration, the record of a verl job, a Libra experiment, or an example's name; it is read
    and never executed. Without one, `model` and `gpus` describe the job. Response lengths come from
    `mean_response_tokens`, from `workload` (a preset or a trace) or from `log`, whose stage times also calibrate the
    costs. price: of one GPU-hour. max_staleness: the largest bound to compare, by default 2. set: a script's
    variables or the framework's keys. out: a folder for the changed files and the report; without it none is written.
    acceptance: a file of `libra acceptance`, with which setups for Libra's executor may speculate.
    mean_turns: of the model in a trajectory. framework_version: such as `0.4.1`, where the files do not tell it.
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
    from sim.advice._advising import advice_for  # after the checks, because the simulator is slow to load

    advice = advice_for(inputs, progress=progress)
    if out is not None:
        advice.write(out)
    return advice


def _as_text(value: Any) -> str:
    return str(value) if isinstance(value, str | Path) else json.dumps(plain(value, "set"))
