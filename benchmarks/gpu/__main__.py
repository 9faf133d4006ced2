"""Measure a real vLLM engine and the trainer with random weights, to fit and check the simulator's step times.

    python -m benchmarks.gpu --model-shape qwen3-4b --tp 1 --out DIR --phases decode,mixed
    python -m benchmarks.gpu --model-shape qwen3-4b --out DIR --phases trace --trace FILE --concurrency 96
    python -m benchmarks.gpu --model-shape qwen3-4b --out DIR --phases train
    python -m benchmarks.gpu --model-shape qwen3-4b --out DIR --phases e2e,bare --emulate H200

Phases, in this order; each writes its table into DIR row by row:
    train   train.csv, train.json: time, MFU and memory of train steps, beside predictions and a peer; no vLLM
    verify  verify.json: the trainer against transformers, with offloaded optimizer and after a resume
    e2e     e2e.json: whole colocated GRPO steps, stage by stage, beside the simulator's prediction
    trl     trl.json: the same steps under TRL's GRPO with colocated vLLM; needs trl, and uses Liger if it works
    bare    bare.json: the rollouts of e2e by vLLM's offline interface, with no server and no driver
    host    host.json: CPU per token of API server, engine core and client, by Libra's route and vLLM's; no GPU
    speculation  speculation.json: decode steps with and without speculative decoding, beside their costs
    admission  admission.json: kv_aware against the default admission on a small KV cache, beside the prediction
    policy  policy.json: over_provision against the default admission on long-tailed lengths, beside the prediction
    choices choices.json: an agent job as given, with start_ahead, and working ahead, beside the prediction
    chunks  chunks.json: rollouts whose turns go on in chunks of 64, 512 and 4,096 tokens, beside the prediction
    learn   learn.json: pretrained SmolLM2 on the task `compare`, killed once and resumed
    fleet   fleet.json: two tool-using pipelines on one GPU against one after the other, beside the prediction
    multi   multi.json: layouts, weight sync, a swap and a join over NCCL, also on one GPU; grids at TP 4 and 8
    decode  grid.csv: prefills alone and together; batches 1 to 128 decoding at contexts of 128 to 8,192 tokens
    mixed   mixed.csv: single prefills of 16 to 2,048 tokens beside a decoding batch, alone, and after a warm prefix
    trace   trace_NAME_cN.csv: trajectories of --trace, N at once, each prompt its own past and new random tokens

Of an engine also: steps.csv (every step as its scheduler saw it; benchmarks/gpu/step_log.py has the columns),
requests.csv (every request as this client saw it), facts.json (versions, KV capacity, CUDA graphs, start time).
All times of both files are of one clock. `python -m benchmarks.gpu.check DIR` compares the two.
Another engine run into DIR replaces these three, after it has copied the earlier run's files to DIR/earlier/N.
"""

import argparse
import asyncio
import contextlib
import json
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.gpu.decode import run_decode
from benchmarks.gpu.engine import Client, installed_vllm, open_requests, start
from benchmarks.gpu.forms import GRID_COLUMNS, MIXED_COLUMNS, Table, keep_earlier
from benchmarks.gpu.mixed import run_mixed
from benchmarks.gpu.plan import ENGINE_PHASES, PHASES, PLANS, Plan, parse_phases
from benchmarks.gpu.progress import Progress
from benchmarks.gpu.replay import Replay
from benchmarks.gpu.shapes import MAX_MODEL_LEN, SHAPES
from benchmarks.gpu.trace import Trajectory, random_ids, read_trace
from benchmarks.gpu.train import add_train_options, run_train
from benchmarks.gpu.trainer.verify import run_verify
from benchmarks.gpu.watchdog import watched
from benchmarks.gpu.whole_run.admission import run_admission
from benchmarks.gpu.whole_run.bare import run_bare
from benchmarks.gpu.whole_run.choices import run_choices
from benchmarks.gpu.whole_run.chunks import run_chunks
from benchmarks.gpu.whole_run.e2e import run_e2e
from benchmarks.gpu.whole_run.emulation import check_emulation
from benchmarks.gpu.whole_run.fleet import run_fleet
from benchmarks.gpu.whole_run.host import run_host
from benchmarks.gpu.whole_run.learn import run_learn
from benchmarks.gpu.whole_run.multi import run_multi
from benchmarks.gpu.whole_run.peer import run_trl
from benchmarks.gpu.whole_run.policy import run_policy
from benchmarks.gpu.whole_run.speculation import run_speculation
from libra.core.errors import UserError, refused_by_file_system
from libra.core.names import listed
from libra.cost.serving.fit import TRACE_COLUMNS

Play = tuple[Path, list[Trajectory], int, float]
_WITH_EXPERIMENT: Final = ("e2e", "admission", "policy", "choices", "chunks", "learn", "fleet", "multi")


def parser() -> argparse.ArgumentParser:
    """The command line."""
    made = argparse.ArgumentParser(
        prog="python -m benchmarks.gpu",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    made.add_argument("--model-shape", default="tiny", help=", ".join(SHAPES))
    made.add_argument("--tp", type=int, default=1, help="GPUs of the engine")
    made.add_argument("--out", type=Path, required=True, help="folder for the results; made if absent")
    made.add_argument("--phases", default="decode,mixed", help=f"of {','.join(PHASES)}")
    made.add_argument("--plan", choices=PLANS, help="small: a rehearsal; default small for tiny, else full")
    made.add_argument("--trace", type=Path, nargs="+", default=[], help="CSV files of turns, played in turn")
    made.add_argument(
        "--concurrency", type=int, nargs="+", default=[64], help="one for each --trace, or for all"
    )
    made.add_argument(
        "--deadline", type=float, nargs="+", default=[0.0], help="seconds a trace may take; 0: no bound"
    )
    made.add_argument("--limit", type=float, default=90.0, help="seconds for decode and for mixed, each")
    made.add_argument("--temperature", type=float, default=0.0, help="0: the most likely token")
    made.add_argument(
        "--set",
        dest="sets",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help=f"in the experiment of {listed(_WITH_EXPERIMENT)}",
    )
    made.add_argument(
        "--emulate",
        metavar="GPU",
        help="run e2e, bare and host without a GPU: engine steps only wait for this GPU's predicted time",
    )
    add = made.add_argument
    add(
        "--phase-limit",
        type=float,
        default=7200.0,
        help="seconds until a phase prints its stacks and keeps its results",
    )
    add("--long-tail", action="store_true", help="answers of 1,500 tokens on average and at most 8,192")
    add("--agent", action="store_true", help="recorded trajectories of five turns, with their tool times")
    add(
        "--eagle3", action="store_true", help="the phase speculation times a trained draft instead of n-grams"
    )
    add("--checks", nargs="+", default=[], help="of the phase multi; default: all")
    add("--trl-micro-batch-size", type=int, nargs="+", default=[4, 8], help="TRL gets the fastest of these")
    add("--trl-sleep", action="store_true", help="TRL's engine frees its memory while it trains")
    add("--trl-without-liger", action="store_true", help="TRL does not try Liger's kernels")
    add_train_options(made)
    return made


def plays(args: argparse.Namespace) -> list[Play]:
    """(file, trajectories, concurrency, deadline) of each --trace; UserError before an engine is started."""
    files: list[Path] = args.trace
    if not files:
        raise UserError("--phases trace: no --trace; name a CSV file of turns")
    made = []
    for i, path in enumerate(files):
        concurrency, deadline_s = (
            _of("--concurrency", args.concurrency, i, files),
            _of("--deadline", args.deadline, i, files),
        )
        if concurrency < 1:
            raise UserError(f"--concurrency {concurrency}: too small; give 1 or more")
        made.append((path, read_trace(path, MAX_MODEL_LEN), int(concurrency), deadline_s))
    return made


def _of(option: str, values: Sequence[float], index: int, files: Sequence[Path]) -> float:
    if len(values) not in (1, len(files)):
        raise UserError(f"{option}: {len(values)} values for {len(files)} traces; give one, or one for each")
    return values[index] if len(values) > 1 else values[0]


def measure(args: argparse.Namespace) -> None:
    """Run the phases; the trainer has left the GPU before an engine starts."""
    phases = parse_phases(args.phases)
    sets = [each for each in args.sets if not ("trl" in phases and each.startswith("trainer.lora"))]
    if sets and not set(_WITH_EXPERIMENT) & set(phases):
        raise UserError(f"--set {sets[0]}: none of these phases has an experiment; leave it out")
    for option, is_given, users in (
        ("--long-tail", args.long_tail, ("e2e", "trl", "bare")),
        ("--agent", args.agent, ("e2e", "trl")),
        ("--eagle3", args.eagle3, ("speculation",)),
        ("--checks", args.checks, ("multi",)),
        ("--trl-sleep", args.trl_sleep, ("trl",)),
        ("--trl-without-liger", args.trl_without_liger, ("trl",)),
    ):
        if is_given and not set(users) & set(phases):
            raise UserError(f"{option}: only for --phases {', '.join(users)}; leave it out")
    if args.agent and (args.long_tail or "bare" in phases):
        raise UserError("--agent: not with --long-tail or the phase bare, which have one turn; leave one out")
    if not args.phase_limit > 0:
        raise UserError(f"--phase-limit {args.phase_limit:g}: too small; give a positive number of seconds")
    check_emulation(args, phases)
    traces = plays(args) if "trace" in phases else []
    plan = PLANS[args.plan or ("small" if args.model_shape == "tiny" else "full")]
    out: Path = args.out.resolve()
    created = [folder for folder in (out, *out.parents) if not folder.exists()]
    out.mkdir(parents=True, exist_ok=True)
    try:
        _run_phases(args, phases, traces, plan, out)
    except UserError:
        inside = sorted(out.rglob("*"), reverse=True)
        if created and all(path.is_dir() for path in inside):
            with contextlib.suppress(OSError):  # another run has written beside it
                for folder in (*inside, *created):
                    folder.rmdir()
        raise


def _run_phases(
    args: argparse.Namespace, phases: Sequence[str], traces: list[Play], plan: Plan, out: Path
) -> None:
    progress, is_small = Progress(), plan is PLANS["small"]
    job = plan.long_tail_job if args.long_tail else plan.job
    job = plan.agent_job if args.agent else job
    runs: dict[str, Callable[[Path, Progress], None]] = {
        "train": partial(run_train, args, plan),
        "verify": partial(run_verify, args, plan),
        "e2e": partial(run_e2e, args, job),
        "trl": partial(run_trl, args, job),
        "bare": partial(run_bare, args, job),
        "host": partial(run_host, args, is_small),
        "speculation": partial(run_speculation, args, is_small),
        "admission": partial(run_admission, args, plan.job),
        "policy": partial(run_policy, args, is_small),
        "choices": partial(run_choices, args, is_small),
        "chunks": partial(run_chunks, args, is_small),
        "learn": partial(run_learn, args),
        "fleet": partial(run_fleet, args, is_small),
        "multi": partial(run_multi, args, plan.job),
    }
    for phase in (phase for phase in phases if phase in runs):
        with watched(phase, args.phase_limit, progress):
            runs[phase](out, progress)
    if served := [phase for phase in phases if phase in ENGINE_PHASES]:
        with watched(",".join(served), args.phase_limit, progress):
            asyncio.run(_measure_engine(args, served, traces, plan, out, progress))


async def _measure_engine(
    args: argparse.Namespace, phases: list[str], traces: list[Play], plan: Plan, out: Path, progress: Progress
) -> None:
    """Start an engine, run its phases, stop it."""
    progress.row("engine", f"{' '.join(installed_vllm())}, {args.model_shape}, TP {args.tp}: starting")
    if kept := keep_earlier(out):
        progress.row("engine", f"the earlier measurement is kept in {kept}")
    engine, facts = await start(args.model_shape, args.tp, out)
    facts |= {"temperature": args.temperature, "phases_s": {}, "trace_mismatches": {}}
    _write(out, facts)
    progress.row(
        "engine",
        f"ready in {facts['start_s']} s; scheduler {facts['scheduler']} of {facts['scheduler_bases']}; "
        f"asynchronous scheduling {facts['async_scheduling']}; {facts['kv_tokens']} tokens of KV cache",
    )
    try:
        with open_requests(out) as requests, _one_line_if_it_dies():
            client = Client(engine, requests, facts, args.temperature)
            await _warm_up(client)
            progress.row("engine", "warm")
            for phase in phases:
                begun_s = progress.elapsed_s
                if phase == "trace":
                    for play in traces:
                        await _trace(client, out, facts, progress, *play)
                else:
                    await _limited(phase, args.limit, progress, _grid(phase, client, plan, out, progress))
                await client.idle()
                facts["phases_s"][phase] = round(progress.elapsed_s - begun_s, 2)
                _write(out, facts)
                progress.row(phase, f"done in {facts['phases_s'][phase]} s")
    finally:
        engine.shutdown()
        engine.shutdown = lambda: None  # its destructor calls it again, after Python has unloaded vLLM
    progress.row("engine", "stopped")


@contextlib.contextmanager
def _one_line_if_it_dies() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if type(error).__name__ != "EngineDeadError":  # vLLM's own, which is not imported here
            raise
        raise UserError(
            "the engine died; its own messages are above, tables hold what came before"
        ) from error


async def _warm_up(client: Client) -> None:
    """What is compiled at first use is compiled now."""
    for length in (20, 64, 300, 1500, 5000):
        await client.serve("warm", f"p{length}", random_ids((0, length), length, client.vocabulary), 20)
    prompts = [random_ids((0, 0, i), 100, client.vocabulary) for i in range(client.max_num_seqs)]
    await asyncio.gather(*(client.serve("warm", "batch", prompt, 20) for prompt in prompts))


async def _grid(phase: str, client: Client, plan: Plan, out: Path, progress: Progress) -> None:
    if phase == "decode":
        with Table(out / "grid.csv", GRID_COLUMNS) as table:
            await run_decode(client, plan, table, progress)
    else:
        with Table(out / "mixed.csv", MIXED_COLUMNS) as table:
            await run_mixed(client, plan, table, progress)


async def _limited(phase: str, limit_s: float, progress: Progress, work: Awaitable[None]) -> None:
    try:
        async with asyncio.timeout(limit_s):
            await work
    except TimeoutError:
        progress.row(phase, f"cut off after {limit_s:g} s; what was measured is written")


async def _trace(
    client: Client,
    out: Path,
    facts: dict[str, Any],
    progress: Progress,
    path: Path,
    trajectories: list[Trajectory],
    concurrency: int,
    deadline_s: float,
) -> None:
    name = f"{path.stem}_c{concurrency}"
    await client.idle()
    await client.engine.reset_prefix_cache()  # what the phases before left there would only be evicted
    with Table(out / f"trace_{name}.csv", TRACE_COLUMNS) as table:
        replay = Replay(client, name, table, progress)
        length_s = await replay.run(trajectories, concurrency, deadline_s)
        facts["trace_mismatches"][name] = replay.num_mismatches
        progress.row(
            "trace",
            f"{name}: {table.num_rows} turns of {sum(len(one.turns) for one in trajectories)} in {length_s:.2f} s; "
            f"{replay.num_mismatches} with other lengths than asked for",
        )


def _write(out: Path, facts: dict[str, Any]) -> None:
    (out / "facts.json").write_text(json.dumps(facts, indent=2, default=str) + "\n")


def main() -> int:
    """Command line; exit status."""
    args = parser().parse_args()
    try:
        measure(args)
    except UserError as error:
        print(error, file=sys.stderr)
        return 2
    except OSError as error:
        print(refused_by_file_system(error), file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
