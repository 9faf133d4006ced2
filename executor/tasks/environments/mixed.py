"""The environments of a job with several data sources, presented as one list of tasks."""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

import numpy as np

from executor.tasks.environments.base import Environment, EnvironmentEpisode, Task, TurnRules


class _JoinedTasks(Sequence[Task]):
    """A concatenated view of several data sources' tasks. It copies none, since datasets may load rows lazily."""

    def __init__(self, tasks: Mapping[str, Sequence[Task]]) -> None:
        self._tasks, self._names = tasks, list(tasks)
        self._firsts = [0, *accumulate(map(len, tasks.values()))]

    def locate(self, index: int) -> tuple[str, int]:
        """Return the data source of task `index`, and the task's index within that source. May raise IndexError."""
        source = bisect_right(self._firsts, index) - 1
        return self._names[source], index - self._firsts[source]

    def __len__(self) -> int:
        return self._firsts[-1]

    def __getitem__(self, index: Any) -> Any:
        name, own = self.locate(index)
        return self._tasks[name][own]


class Mixed:
    """The combined environment of a job with several data sources. Each source's environment runs its own episodes.

    Args:
        tasks: The tasks to take from each environment, if not all.

    Attributes:
        tasks: The concatenated tasks of all sources.
        turn_rules: The stop strings and characters that any source uses, for checks that concern the whole job.
    """

    def __init__(
        self, parts: Mapping[str, Environment], tasks: Mapping[str, Sequence[Task]] | None = None
    ) -> None:
        self.parts = parts
        tasks = tasks or {name: each.tasks for name, each in parts.items()}
        self.tasks = _JoinedTasks(tasks)
        rules = [each.turn_rules for each in parts.values()]
        self.turn_rules = TurnRules(
            allowed_characters="".join(each.allowed_characters for each in rules),
            stop=tuple(dict.fromkeys(text for each in rules for text in each.stop)),
        )

    def reset(self, task: Task, rng: np.random.Generator) -> EnvironmentEpisode:
        """Raise TypeError, because an episode must be created by the environment of its task's data source."""
        raise TypeError("a mix has no episodes of its own; use parts_of")


def parts_of(environment: Environment) -> Mapping[str, Environment]:
    """Return each data source's environment by name. A single-source environment gives `{"": environment}`."""
    return environment.parts if isinstance(environment, Mixed) else {"": environment}


def source_at(environment: Environment, index: int) -> str:
    """Return the name of the data source of task `index`, or "" if the job has only one source."""
    return environment.tasks.locate(index)[0] if isinstance(environment, Mixed) else ""
