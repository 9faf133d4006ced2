"""The `preview` command, which shows rendered prompts, stop conditions and reference answers' rewards."""

import argparse
import sys
from collections.abc import Iterator, Sequence
from typing import Final

from executor.cli.loading import load, show_config
from executor.startup.checks.memory import Verdict
from executor.startup.checks.preflight import load_tokens, look_at_environment
from executor.startup.checks.preview import Previewer, TaskPreview, reward_warnings
from executor.startup.model_source import find_source
from executor.startup.plan import RunPlan
from executor.startup.start_adapter import start_tokens
from executor.startup.tasks import Tasks, by_source, find_tasks
from executor.tasks.prompts.chat import ChatTokens
from libra.config.executor.block import ExecutorConfig
from libra.core.errors import UserError
from libra.job.resolved import Resolved
from libra.workloads.mix import in_source

_NUM_CHECKED: Final = 3
_CHECKED_CHARACTERS: Final = 400


def preview(args: argparse.Namespace) -> int:
    """Print the first tasks' prompts and rewards. This needs a tokenizer, but no weights, engine or GPU."""
    resolved = load(args)
    if args.show_config:
        return show_config(resolved)
    print_preview(resolved, args.rows)
    return 0


def print_preview(resolved: Resolved, num_rows: int) -> None:
    """Print the prompts and rewards of an experiment's first `num_rows` tasks.

    Raises:
        UserError: If the settings are invalid, no prompt can be rendered, or Libra would misread the model's turns.
    """
    config: ExecutorConfig = resolved.private["executor"]
    if num_rows < 1:
        raise UserError(f"--rows: must be at least 1, got {num_rows}")
    if config.playback:
        raise UserError(
            "executor.playback: its prompts are random tokens; set it to false to preview the tasks"
        )
    if not config.model_path:
        raise UserError("executor.model_path: is missing; name the model whose tokenizer renders the prompts")
    load_tasks = find_tasks(resolved)
    source = find_source(config.model_path, resolved.document.folder_of(("executor", "model_path")))
    tokens = start_tokens(source.folder, resolved.experiment.trainer.lora).with_options(
        config.chat_template_kwargs
    )
    tasks = load_tasks()
    for name, own in (tasks.parts or {"": tasks}).items():
        print(f"source       {name}\n" * bool(name), end="")
        with in_source(name):
            _print_tasks(own, tokens, config, resolved.experiment.seed, num_rows)


def _print_tasks(tasks: Tasks, tokens: ChatTokens, config: ExecutorConfig, seed: int, num_rows: int) -> None:
    for line in (*look_at_environment(tasks.environment), *tasks.splits.notes):
        print(f"data         {line}")
    previewer = Previewer(tasks.environment, tokens, config, seed)
    print(f"turn ends    {previewer.stops()}")
    previews = previewer.first(num_rows)
    for each in previews:
        print(f"\n--- {each.place}, {each.num_tokens:,} tokens\n{each.prompt}\n--- {each.rewards()}")
    sys.stdout.flush()
    if not any(each.num_tokens for each in previews):
        raise UserError(f"{tasks.kind}: {previews[0].place}: {previews[0].fault}")
    for warning in (
        *dict.fromkeys(line for each in previews for line in each.warnings),
        *reward_warnings(previews),
    ):
        print(f"warning: {warning}", file=sys.stderr)
    for each in previews:
        if each.template_error:
            raise each.template_error


def brief_preview(plan: RunPlan) -> tuple[list[str], list[Verdict]]:
    """Return a short task preview for the `check` command: output lines, and the reward check's results."""
    if plan.config.playback:
        return [], []
    if plan.parts:
        found = by_source(plan.sources(), brief_preview)
        lines = [line for name, (own, _) in found.items() for line in (f"source       {name}", *own)]
        return lines, [each for _, verdicts in found.values() for each in verdicts]
    previewer = Previewer(plan.environment, load_tokens(plan), plan.config, plan.resolved.experiment.seed)
    previews = previewer.first(_NUM_CHECKED)
    lines = [*_brief_lines(previews), f"turn ends    {previewer.stops()}"]
    if warnings := reward_warnings(previews):
        return lines, [Verdict("rewards", "warning", each) for each in warnings]
    if count := sum(each.is_paid for each in previews):
        return lines, [
            Verdict("rewards", "ok", f"right answers earn more than empty ones in {count} tasks tried")
        ]
    return lines, [Verdict("rewards", "skipped", previews[0].rewards())]


def _brief_lines(previews: Sequence[TaskPreview]) -> Iterator[str]:
    for each in previews:
        text, half = each.prompt, _CHECKED_CHARACTERS // 2
        if text:
            shown = repr(text) if len(text) <= 2 * half else f"{text[:half]!r} ... {text[-half:]!r}"
            yield f"prompt       {each.place}, {each.num_tokens:,} tokens: {shown}"
        if each.response is not None or each.fault:
            yield f"reward       {each.place}: {each.rewards()}"
