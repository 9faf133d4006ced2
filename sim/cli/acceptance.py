"""The `acceptance` command, which measures speculative decoding acceptance on a user's rollouts."""

import argparse
import sys
from dataclasses import asdict, replace
from itertools import islice
from pathlib import Path
from typing import Any

import yaml

from libra.config.document import apply_overrides
from libra.config.reading.tree import Document
from libra.config.validate import named_field
from libra.core.errors import UserError, option
from libra.core.findings import Finding
from libra.core.presenting import say
from libra.cost.serving.speculation import KEY, AcceptanceConfig, SpeculationConfig
from libra.system.outputs import Output
from libra.system.tables.names import value_at
from sim.engine.acceptance import replay, replay_groups
from sim.runner.draft_inputs import RolloutReader, counted_acceptance

_OPTIONS = ("method", "num_speculative_tokens", "prompt_lookup_min", "prompt_lookup_max")
_HEADER = (
    "# Made by `python -m sim acceptance`. Copy it, or name it as base_config. `enabled: true` turns it on.\n"
)


def add_arguments(subparsers: Any) -> None:
    """Register the `acceptance` subcommand and its arguments."""
    parser = subparsers.add_parser(
        "acceptance",
        description="Replay vLLM's n-gram proposer on rollouts, with and without group drafts, and print the "
        "settings that model speculative decoding. The proposer's options default to those of a run that speculated. "
        "Of a run with a trained draft, it reads the counters of the last steps instead, unless --method is given.",
    )
    add = parser.add_argument
    add(
        "rollouts",
        type=Path,
        help="a real run with executor.logging.samples, or a file or folder of messages, verl dumps, or rows of "
        "prompt_token_ids and output_token_ids",
    )
    add("--tokenizer", help="tokenizer.json, its folder, or a Hugging Face model (default: the run's)")
    add("--method", choices=("ngram_gpu", "ngram"), help="the proposer (default: ngram_gpu)")
    add("--num-speculative-tokens", type=int, metavar="N", help="the longest draft (default: 8)")
    add("--prompt-lookup-min", type=int, metavar="N", help="fewest tokens that must match")
    add("--prompt-lookup-max", type=int, metavar="N", help="most tokens that are matched")
    add("--limit", type=int, default=2000, metavar="N", help="only the first N rollouts (default: 2000)")
    add("--out", type=Path, metavar="FILE.yaml", help="write the settings there, instead of printing them")
    parser.set_defaults(subcommand=acceptance)


def acceptance(args: argparse.Namespace) -> int:
    """Print how many tokens speculative decoding would yield per step, for each draft length.

    The config settings that model this acceptance are printed too, or written to `--out`.
    """
    if args.limit < 1:
        raise UserError(f"--limit {args.limit}: too small; give 1 or more")
    out = args.out and Output(args.out, _HEADER.partition(".")[0].encode(), [args.rollouts])
    if args.method is None and (counted := counted_acceptance(args.rollouts)):
        return _report_trained_draft(args, counted, out)
    reader = RolloutReader(args.rollouts, args.tokenizer)
    config = _proposer(args, value_at(reader.run_config, KEY))
    rollouts = list(islice(reader, args.limit))
    counts = replay(rollouts, config)
    if not counts.decoded:
        raise UserError(
            f"{args.rollouts}: no turn has more than one output token; give rollouts with longer ones"
        )
    source = (
        f"{counts.decoded:,} tokens of {counts.num_rollouts:,} rollouts in {args.rollouts.resolve().name}"
    )
    with_groups = replay_groups(rollouts, config).acceptance(source).accepted_tokens
    measured = replace(counts.acceptance(source), group_accepted_tokens=with_groups)
    print(f"{config.method} on {source}")
    print("draft length   ", *(f"{length:5d}" for length in range(1, config.num_speculative_tokens + 1)))
    print("tokens per step", *(f"{1 + accepted:5.2f}" for accepted in measured.accepted_tokens))
    print("   group drafts", *(f"{1 + accepted:5.2f}" for accepted in with_groups))
    notes = list(reader.notes)
    if len({(rollout.prompt, rollout.step) for rollout in rollouts}) == len(rollouts):
        notes.append("no two rollouts are of one group, so group drafts are understated; keep whole groups")
    if config.method == "ngram_gpu":
        notes.append(
            "ngram_gpu needs vLLM 0.32, and no measurement supports its costs; for vLLM 0.26 use --method ngram"
        )
    say(Finding.note("acceptance", each) for each in notes)
    return _write(out, {name: getattr(config, name) for name in _OPTIONS}, measured)


def _report_trained_draft(args: argparse.Namespace, config: SpeculationConfig, out: Output | None) -> int:
    for name in (*_OPTIONS, "tokenizer"):
        if getattr(args, name) is not None:
            raise UserError(
                f"--{name.replace('_', '-')}: {args.rollouts} drafted with {config.method}, whose acceptance is "
                "counted and not replayed; leave it out, or add --method to replay n-grams"
            )
    print(f"{config.method} on {config.acceptance.measured_on}")
    print("tokens per step", *(f"{1 + accepted:5.2f}" for accepted in config.acceptance.accepted_tokens))
    names = ("method", "num_speculative_tokens", "draft_model")
    return _write(out, {name: getattr(config, name) for name in names}, config.acceptance)


def _write(out: Output | None, settings: dict[str, Any], measured: AcceptanceConfig) -> int:
    figures = {
        name: list(value) if isinstance(value, tuple) else value for name, value in asdict(measured).items()
    }
    document = Document({})
    apply_overrides(document, {KEY: settings | {"acceptance": figures}}, "")
    text = _HEADER + yaml.safe_dump(
        document.tree, sort_keys=False, default_flow_style=None, allow_unicode=True
    )
    if out:
        out.write(text)
        print(f"settings: {out.path}", file=sys.stderr)
    else:
        print(f"\n{text}", end="")
    return 0


def _proposer(args: argparse.Namespace, of_run: Any) -> SpeculationConfig:
    settings: dict[str, Any] = {"num_speculative_tokens": 8}
    if value_at(of_run, "enabled"):
        settings = {name: of_run[name] for name in _OPTIONS}
    settings |= {name: value for name in _OPTIONS if (value := getattr(args, name)) is not None}
    try:
        return SpeculationConfig(**settings)
    except ValueError as error:
        field, rest = named_field(error)
        raise UserError((option(field), rest)) from None
