"""The short list of examples that `libra list experiments` shows without `--all`."""

from typing import Final

from libra.config.reading import examples
from sim.cli.commands import FIRST_JOB

MAIN_EXAMPLES: Final = {
    FIRST_JOB: "How much faster could a published recipe on 40 H100 be? (search)",
    "coding_agent": "What is the fastest setup for a small coding agent on 8 H100? (search)",
    "agent_tutorial": "How do I simulate my agent from a table of its turns? (copy, run)",
    "reasoning": "Does my policy speed up long-tailed answers? (sweep)",
    "quickstart_methods": "What do the planner, the router and the elastic pool each add? (sweep)",
    "train/lookup_cpu": "Does real training work here? (executor run; train/lookup_gpu on a GPU)",
    "own_reward": "How do I train on my own data and reward? (copy, executor run)",
}
"""The question that each example answers, and the command to use it with."""


def own_experiments() -> list[tuple[str, str]]:
    """Return the name and path of each job in the local `experiments/` folder that is not a shipped example."""
    shipped = examples.shipped_experiments()
    local = examples.experiments_in(examples.LOCAL)
    return [(name, f"Your own, in {path}") for name, path in local.items() if name not in shipped]
