"""From the command line's arguments and the environment to the document of an experiment."""

import argparse
import sys

from libra import compiled
from libra.config.document import Document, load_document
from libra.config.env import configure
from libra.config.env_table import TASKS
from libra.config.resolve import resolve
from libra.config.unchecked import value_at
from libra.workloads.preset import load_preset, preset_names


def load(args: argparse.Namespace) -> Document:
    """The experiment with variables and overrides, of which stderr hears. Raises UserError."""
    if compiled.notice() and sys.stderr.isatty():  # a person waits
        print(f"note: {compiled.notice()}", file=sys.stderr)
    document = load_document(args.experiment)
    mixed = ["cost.rollout.allow_mixed=true"] if args.allow_mixed else []
    notes = configure(document, [*args.sets, *mixed], "sim")
    if getattr(args, "history", None) is None:
        notes += _preset_for_episodes(document)
    for line in notes:
        print(line, file=sys.stderr)
    return document


def _preset_for_episodes(document: Document) -> list[str]:
    """Real episodes cannot be simulated; the preset of their name stands in, where the context has room for it."""
    name = value_at(document, f"{TASKS}.kind")
    if name not in preset_names():
        return []
    experiment = resolve(document, {}).experiment
    context_tokens = experiment.heterogeneous_rollout.max_model_len
    if context_tokens <= load_preset(name).first_prompt_tokens.maximum:
        return []
    trained = experiment.total_steps * experiment.batch_size // experiment.n_samples
    preset = {
        "kind": "preset",
        "preset": name,
        "num_prompts": 2 * trained,  # stale groups are dropped, and a real data set never runs out
        "max_context_tokens": context_tokens,
    }
    document.replace("workload", preset, f"in place of real episodes of {name}")
    return [f"note: lengths are those of the preset {name}, not of real episodes of this model and data set"]
