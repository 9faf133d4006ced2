"""The Search-R1 environment for question answering with a search tool.

Questions come from the `question` column, and answers from `golden_answers`,
`reward_model.ground_truth.target` or `answer`. Searches go to a SearXNG server or a SQLite full-text index,
and the model sees the same result format from both.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from executor.tasks.builtin.answers import exact_match, f1_score, tagged_answer
from executor.tasks.builtin.dialogue import Dialogue, Toolbox, turn_rules_of
from executor.tasks.datasets import samples
from executor.tasks.datasets.corpus import open_corpus, page_of
from executor.tasks.datasets.rows import Row
from executor.tasks.environments.base import Task, TurnRules
from executor.tasks.environments.task_data import (
    GROUND_TRUTH,
    HasTaskData,
    load_tasks,
    read_prompt,
    required_answer_column,
)
from executor.tasks.prompts.tool_calls import Call, Parameter, Tool
from executor.tasks.tools.result import ToolResult
from executor.tasks.tools.search.base import SearchBackend, search_tool
from executor.tasks.tools.search.fts5 import Fts5Search, build_index
from executor.tasks.tools.search.searxng import SearxngSearch
from libra.config.tasks import prompt_columns
from libra.config.tasks.questions import SearchR1Config

INSTRUCTIONS: Final = (
    "Answer the question. Whenever you lack some knowledge, search for it, as often as you want. When you know the "
    "answer, write it in <answer> and </answer>, in as few words as possible, such as <answer>Beijing</answer>."
)
SEARCH: Final = Tool("search", "Search for pages.", {"query": Parameter("what to look for")})
_ANSWERS: Final = ("golden_answers", f"{GROUND_TRUTH}.target", GROUND_TRUTH, "answer")
_REWARDS: Final[dict[str, Callable[[str, Iterable[str]], float]]] = {
    "exact_match": exact_match,
    "f1": f1_score,
}


class SearchR1(HasTaskData):
    """The Search-R1 environment, in which the model searches over several turns and answers in `<answer>` tags."""

    def __init__(self, config: SearchR1Config) -> None:
        self.config = config
        made_up = samples.search_rows(config.num_tasks, config.task_seed)
        self._data = load_tasks(
            config.data_path, made_up, partial(_task_of, config), skip_bad_rows=config.skip_bad_rows
        )
        self._search = _backend(config)
        self._toolbox = Toolbox((SEARCH,), self._run, result_tag="information")

    @property
    def turn_rules(self) -> TurnRules:
        """The generation limits for each turn. Without a chat template, `</answer>` is also a stop string."""
        rules = turn_rules_of(self.config.dialogue, (SEARCH,))
        return rules if self.config.dialogue.chat else replace(rules, stop=(*rules.stop, "</answer>"))

    def reset(self, task: Task, rng: np.random.Generator) -> Dialogue:
        """Start an episode for `task`."""

        async def score(text: str) -> float:
            return _REWARDS[self.config.reward](tagged_answer(text) or "", task.meta["golden"])

        return Dialogue(
            self.config.dialogue,
            task.text,
            INSTRUCTIONS,
            self._toolbox,
            score,
            task.messages,
            task.tools,
            has_answer_tags=True,
        )

    async def preflight(self) -> list[str]:
        """Check that the search backend responds, and return its status and the dataset summary."""
        return [self._data.summary, await self._search.check()]

    async def close(self) -> None:
        """Close the search backend."""
        await self._search.close()

    async def _run(self, call: Call) -> ToolResult:
        query, config = call.arguments["query"], self.config
        return await search_tool(
            self._search, query, num_hits=config.num_hits, max_characters=config.max_hit_characters
        )


def _backend(config: SearchR1Config) -> SearchBackend:
    if config.backend == "searxng":
        return SearxngSearch(config.searxng)
    if config.corpus_path:
        index = open_corpus(config.corpus_path)
    else:
        rows = samples.corpus_rows(config.num_tasks, config.task_seed)
        index = [build_index(page_of(Row(row)) for row in rows)]
    return Fts5Search(index, config.corpus_path or "made-up corpus", time_limit_s=config.search_limit_s)


def _task_of(config: SearchR1Config, row: Row) -> Task:
    columns = config.columns
    golden = row.texts(required_answer_column(columns, row, _ANSWERS))
    task = read_prompt(columns, row, prompt_columns.QUESTIONS, chat=config.dialogue.chat)
    return replace(task, text=task.text.strip(), answer=golden[0], meta={**task.meta, "golden": golden})
