"""The short list of examples that `libra list experiments` shows without `--all`."""

from typing import Final

from libra.config._reading import examples
from sim.cli._commands import FIRST_JOB

MAIN_EXAMPLES: Final = {
    FIRST_JOB: "What is the fastest setup for a coding agent on 8 H100? (search)",
    "tutorial": "How do I simulate a job from a table of my own rollouts? (run)",
    "reasoning": "Does my policy speed up long-tailed answers? (sweep)",
    "quickstart_methods": "What do the planner, the router and the elastic pool each add? (sweep)",
    "train/lookup_cpu": "Does real training work on my CPU? (executor run)",
    "train/lookup_gpu": "Does real training work on my GPU? (executor run)",
    "own_reward": "How do I train on my own data and reward? (copy, executor run)",
}
"""The question that each example answers, and the command to use it with."""


def own_experiments() -> list[tuple[str, str]]:
    """Return the name and path of each job in the local `experiments/` folder that is not a shipped example."""
    shipped = examples.shipped_experiments()
    local = examples.experiments_in(examples.LOCAL)
    return [(name, f"Your own, in {path}") for name, path in local.items() if name not in shipped]
