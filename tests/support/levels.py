"""An environment that draws each problem from `rng`. Fixtures hold a copy, so it imports no test code."""

import asyncio
from dataclasses import dataclass

from executor.tasks.environments.base import End, Observation, Task, TurnRules


@dataclass(frozen=True)
class LevelsConfig:
    split: str = "train"
    num_levels: int = 10**9
    is_async: bool = False
    ignores_rng: bool = False


class Levels:
    """played: the task and the prompt of each episode that was answered."""

    turn_rules = TurnRules(max_tokens=2)

    def __init__(self, config: LevelsConfig):
        self.config, self.played, self.num_resets = config, [], 0
        self.tasks = [Task(n, f"{config.split} task {n}") for n in range(16)]

    def reset(self, task, rng):
        return self._reset_later(task, rng) if self.config.is_async else self._episode(task, rng)

    async def _reset_later(self, task, rng):
        await asyncio.sleep(0)
        return self._episode(task, rng)

    def _episode(self, task, rng):
        self.num_resets += 1
        level = self.num_resets if self.config.ignores_rng else int(rng.integers(self.config.num_levels))
        return Level(self.played, task, level)


class Level:
    def __init__(self, played, task, level):
        self._played, self._task, self._level = played, task, level
        self.first_prompt = Observation(text=f"level {level}:")

    def step(self, turn_text, turn_token_ids):
        self._played.append([self._task.prompt_id, self.first_prompt.text])
        return End(reward=self._level % 1000 / 1000)


def trained_prompts(run):
    """Return the first prompts of each group that a fake run's trainer got, by sample."""
    found = {}
    for batch in run.trainer.batches.values():
        for sample in sorted(batch.samples, key=lambda each: each.trajectory_id):
            found.setdefault(str(sample.group_id), []).append(
                bytes(sample.tokens[~sample.loss_mask].tolist()).decode()
            )
    return found


def evaluated_prompts(run):
    """Return the different tasks and prompts of all a fake run's evaluations."""
    return [list(each) for each in sorted(set(map(tuple, run.plan.splits.held_out.environment.played)))]
