"""The `agent` environment, which runs the user's own agent."""

import json
import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from executor.system.launchers.base import Launcher
from executor.tasks.agents.protocols.protocol import SAMPLING, ApiError, ChatRequest, with_system_joined
from executor.tasks.agents.runner import AgentRunner
from executor.tasks.agents.session import Session, StartedAgent
from executor.tasks.datasets.loading import load
from executor.tasks.datasets.rows import Row
from executor.tasks.environments.base import Observation, Task, TurnRules
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.rewards.weighted_rewards import WeightedRewards
from libra.config.tasks.agent import AgentConfig
from libra.core.errors import UserError
from libra.usercode.loading import is_file

_MAX_NOTES: Final = 32
_REWARD_CONCURRENCY: Final = 8
"""The maximum number of concurrent calls to each reward function."""


class Agent:
    """An environment that runs the user's own agent on each dataset row.

    The agent drives the conversation, so its episodes have no `step`.
    """

    turn_rules = TurnRules()
    trial_tokens: ChatTokens | None = None
    """The tokenizer that preflight `reset` calls use to merge system messages and count tokens as in training."""

    def __init__(self, config: AgentConfig) -> None:
        if not config.data_path:
            raise UserError(
                "is missing; set it, for example to train.jsonl", key="workload.environment.data_path"
            )
        source = config.function.rpartition(":")[0]
        if is_file(source) and not Path(source).is_file():
            raise UserError(f"agent {config.name}: no such file; correct its path")
        if not Path(config.cwd_path).is_dir():
            raise UserError(
                f"{config.cwd_path} is not a folder; create it", key="workload.environment.cwd_path"
            )
        self.config = config
        self.runner = AgentRunner(config)
        self._noted: set[str] = set()
        self._reward = None
        if config.rewards:
            self._reward = WeightedRewards(
                config.rewards, config.reward_timeout_s, _REWARD_CONCURRENCY, None, False
            )
            self._reward.assume_groups()
            if self._reward.of_responses:
                raise UserError(
                    f"{self._reward.of_responses[0]} does not name `completions`; give it TRL's form, or call "
                    "it in the agent",
                    key="workload.environment.rewards",
                )
        data = load(config.data_path, _task_of, skip_bad_rows=config.skip_bad_rows)
        self._summary = data.summary
        self.tasks = tuple(replace(task, prompt_id=i) for i, task in enumerate(data.items))

    def hide_variables(self, names: tuple[str, ...]) -> None:
        """Hide these environment variables from agent processes."""
        self.runner.hidden_variables = names

    def use_trial_tokens(self, tokens: ChatTokens | None) -> None:
        """Set the tokenizer to use during preflight checks."""
        self.trial_tokens = tokens

    def use_launcher(self, launcher: Launcher) -> None:
        """Set the launcher that starts agents on the job's nodes."""
        self.runner.launcher = launcher

    def use_logs(self, folder: Path) -> None:
        """Write the agents' output to `agents.log` in `folder`, or to one log per node with `all_nodes`."""
        self.runner.log_path = folder / "agents.log"

    async def start(
        self,
        task: Task,
        prepare: Callable[[ChatRequest], Any] = lambda request: None,
        count: Callable[[ChatRequest], int] | None = None,
    ) -> Session:
        """Start the agent on a task. Importing its code does not count toward its timeout."""
        await self.runner.start()
        return Session(self.runner, self.config, task.meta["row"], prepare, count)

    async def reset(self, task: Task, rng: np.random.Generator) -> StartedAgent:
        """Run the agent until its first model call, so that its prompt can be inspected."""
        session = await self.start(task, count=self._count if self.trial_tokens else None)
        try:
            request = (await session.first_call()).request
        except BaseException:
            await session.close()
            raise
        return StartedAgent(self._first_prompt(request), session.close)

    def _first_prompt(self, request: ChatRequest) -> Observation:
        request = with_system_joined(request, self.trial_tokens) if self.trial_tokens else request
        return Observation(request.for_template(0), tools=tuple(request.tools))

    def _count(self, request: ChatRequest) -> int:
        assert self.trial_tokens is not None
        try:
            return len(self.trial_tokens.first_prompt(self._first_prompt(request)))
        except UserError as error:
            raise ApiError(str(error), param="messages") from None

    @property
    def tasks_in_key_order(self) -> list[Task]:
        """The tasks with each row serialized in its original key order instead of sorted.

        A stored hash of the dataset in this form also counts as a match when a run resumes.
        """
        return [
            replace(task, text=json.dumps(task.meta["row"], ensure_ascii=False, default=str))
            for task in self.tasks
        ]

    def note_overridden(self, name: str, value: Any) -> None:
        """Warn, once per name, that Libra overrides or ignores a parameter of an agent's API request."""
        if name in SAMPLING:
            why = "is overridden: every call is sampled as executor.sampling says, because the loss assumes that"
        elif name == "tools.web_search":
            why = "is not offered to the model: Libra has no cache of the web to search"
        else:
            why = "has no effect: Libra does not know that key"
        self._warn_once(name, value, why)

    def note_unread(self, name: str, value: Any) -> None:
        """Warn, once per name, that the model's chat template does not use a variable."""
        self._warn_once(name, value, "has no effect: the model's chat template has no such variable")

    def _warn_once(self, name: str, value: Any, why: str) -> None:
        if name not in self._noted and len(self._noted) < _MAX_NOTES:
            self._noted.add(name)
            logging.getLogger(__name__).warning("note: the agent's %.40s=%.60r %s", name, value, why)

    async def preflight(self) -> list[str]:
        """Return the preflight report: a dataset summary and a trial run of any reward functions.

        This does not run the agent. A separate check of the prompts does.
        """
        trial = [await self._reward.try_group(self.tasks[0], as_chat=True)] if self._reward else []
        return [self._summary, *trial]

    async def close(self) -> None:
        """Stop the agents, the HTTP server and the reward functions."""
        await self.runner.close()
        if self._reward:
            await self._reward.close()


def _task_of(row: Row) -> Task:
    """Build a task whose text is the whole dataset row as JSON.

    The checks for changed or overlapping datasets compare task texts, and so cover every column.
    """
    text = json.dumps(row.values, ensure_ascii=False, default=str, sort_keys=True)
    return Task(0, text, meta={"row": row.values}, place=row.place)
