"""The commands of `libra`, grouped by task, and the pages of `--help` and `--help-all`."""

from typing import Final

from libra.system.command_line import Command, command_list

FIRST_JOB: Final = "skyrl_r2e_gym"
"""The example with which the help, the README and `make quickstart` begin."""
QUICKSTART: Final = f"{FIRST_JOB} --keep concurrency --no-choices --candidates 8 --seeds 1"
"""The arguments of that first search."""

_GROUPS: Final = {
    "Simulate": (
        Command(
            "check",
            "validate and describe a job file or a table of rollouts",
            "rollouts.csv --column prompt_tokens=input_len",
            "--column --set --details",
            is_main=True,
        ),
        Command(
            "run",
            "simulate one job, and show its step time and bottleneck",
            "coding_agent --set total_steps=2",
            "--set --out --fresh --metrics --details",
            is_main=True,
        ),
        Command(
            "search",
            "find a job's fastest setup, and write it as a job file",
            QUICKSTART,
            "--set --out --keep --seeds --candidates --no-choices --jobs --fresh --details",
            is_main=True,
        ),
        Command(
            "sweep",
            "compare policies or settings over several seeds",
            "reasoning --policy least_connections --policy cmlfq_cost --seeds 8",
            "--policy --admission --seeds --set --out --jobs --fresh --details",
            is_main=True,
        ),
        Command("benchmark", "rank your policy among published methods", "--policy my.py:Router"),
        Command("plan", "estimate the best GPU split from formulas, in seconds", "coding_agent --gpus 16"),
        Command("fleet", "simulate several pipelines that share a GPU pool", "two_pipelines --seeds 3"),
        Command(
            "advise",
            "suggest settings for a verl, slime, NeMo RL or TRL script",
            "verl_qwen3_8b --mean-response-tokens 1500",
            "--gpu --gpus --model --mean-response-tokens --log --set --out",
        ),
        Command("evaluate", "answer a planner's JSON request with simulated step times", "request.json"),
    ),
    "Inspect results": (
        Command(
            "report",
            "write the HTML report of a run, sweep or search",
            f"runs/{FIRST_JOB}-search",
            is_main=True,
        ),
        Command("compare", "compare the step time and throughput of two runs", "runs/before runs/after"),
        Command("replay", "verify that a run's recorded events reproduce its actions", "runs/tutorial-run"),
    ),
    "Match your cluster": (
        Command(
            "calibrate",
            "fit the simulator's costs to a real run",
            "--run runs/train --out costs.yaml",
            "--run --out",
            is_main=True,
        ),
        Command(
            "validate",
            "measure the simulator's error on a real run or an engine trace",
            "runs/train",
            "--fit --calibration --max-error --out",
        ),
        Command("record", "record an agent's calls to your own server as a workload", ""),
        Command("acceptance", "measure how often speculative drafts would be accepted", "runs/train"),
        Command("route-accuracy", "measure how well the remaining length is predicted", "search_r1"),
    ),
    "Train": (
        Command("executor", "train on vLLM with Megatron-Core or FSDP2, here or on Slurm", "", is_main=True),
    ),
    "Start from an example": (
        Command("list", "list example jobs, policies, workloads or hardware", "experiments", is_main=True),
        Command("copy", "copy an example job with its files, to edit it", FIRST_JOB, is_main=True),
    ),
}
COMMANDS: Final = {command.name: command for group in _GROUPS.values() for command in group}
ONLY_IN_LIBRA: Final = ("executor", "record")
"""The commands that `libra` hands to the executor's package. `python -m sim` does not have them."""


def help_page(prog: str, *, show_all: bool) -> str:
    """Return the top-level help text, with the main commands or, if `show_all`, every command."""
    lines = [
        "Simulate an RL post-training job, find its fastest setup, and train with it.",
        "",
        f"usage: {prog} COMMAND [options]",
        "",
        command_list(_GROUPS, show_all=show_all),
        "",
        f"Start with `{prog} search {QUICKSTART}`.",
        f"`{prog} COMMAND --help` explains a command.",
        f"`{prog} --version` prints the version." if show_all else f"`{prog} --help-all` lists all commands.",
    ]
    if prog != "libra":
        lines.append("For `executor` and `record`, use `libra executor` and `libra record`.")
    return "\n".join(lines) + "\n"
