"""Renders the measurements of `benchmarks.studies.results` as a Markdown page."""

import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from statistics import fmean, geometric_mean
from typing import Final

from libra.config.schema import ExperimentConfig
from sim.bounds.any_setup import SetupBounds
from sim.search.setups import Setup

COLOCATED: Final = "Best colocated"
EVEN: Final = {tp: f"Even split, TP {tp}" for tp in (1, 2, 4)}
SPLIT: Final = "Best split"
STATIC: Final = "**Best static**"
SPLIT_POOL: Final = "Best split + elastic pool"
SPLIT_STREAMING: Final = "Best split + streaming"
SPLIT_LENDING: Final = "... + lending"
PLUS_STREAMING: Final = "Best colocated + streaming"
PLUS_KV: Final = "... + `kv_aware`"
PLUS_ROUTER: Final = "... + `cmlfq_cost`"
SEARCHED: Final = "**Searched**"
ROWS: Final = (
    *EVEN.values(),
    SPLIT,
    COLOCATED,
    STATIC,
    SPLIT_POOL,
    SPLIT_STREAMING,
    SPLIT_LENDING,
    PLUS_STREAMING,
    PLUS_KV,
    PLUS_ROUTER,
    SEARCHED,
)
MIXED: Final = "Colocated on two TP sizes"
MIXED_CMLFQ: Final = "... + streaming, `kv_aware` and `cmlfq`"
TIMED: Final = {
    "Streaming, lending and `kv_aware`": (PLUS_KV, COLOCATED),
    "The same with `cmlfq` using idle buckets": (MIXED_CMLFQ, MIXED),
    "The same with `cmlfq_cost` instead": (PLUS_ROUTER, COLOCATED),
}
"""Lines of the table of CPU times: the row that is measured, and its baseline."""
CPU_TARGET: Final = 2.0
TARGET: Final = 1.3
PAPER_LADDER: Final = 763 / 423
"""All methods over the even split in the R2E-Gym ablation of arXiv 2606.03077, from its tokens per second."""
PAPER_PLANNER: Final = 510 / 423
TIMED_STEPS: Final = 10
TIMED_REPEATS: Final = 5
TIMED_STALENESS: Final = 1
SLOWER_STALENESS: Final = 1


@dataclass(slots=True)
class Case:
    """One workload at one staleness bound.

    runs: by row, the metrics on each fresh seed. bounds: on each. cpu_s: by row.
    """

    workload: str
    staleness: int
    is_slower: bool = False
    experiment: ExperimentConfig | None = None
    setups: dict[str, Setup] = field(default_factory=dict[str, Setup])
    runs: dict[str, list[dict[str, float]]] = field(default_factory=dict[str, list[dict[str, float]]])
    bounds: list[SetupBounds] = field(default_factory=list[SetupBounds])
    cpu_s: dict[str, float] = field(default_factory=dict[str, float])
    is_compiled: bool = False

    def speedups(self, row: str, over: str = STATIC) -> list[float]:
        """Of a row's throughput over another's, on each seed that both have."""
        rate = "trained_tokens_per_s"
        return [
            ours[rate] / theirs[rate] for ours, theirs in zip(self.runs[row], self.runs[over], strict=False)
        ]

    def ceilings(self) -> list[float]:
        """The largest speedup over the best static setup that each field of `SetupBounds` allows."""
        makespan_s = fmean(run["makespan_s"] for run in self.runs[STATIC])
        return [makespan_s / fmean(each) for each in zip(*self.bounds, strict=True)]


def summary(case: Case) -> str:
    """The lines that the terminal shows when a case is finished."""
    ceilings = "{:.2f} (tail), {:.2f} (work), {:.2f} (joint)".format(*case.ceilings())
    slower = ", slower TP 4 and 8" if case.is_slower else ""
    lines = [f"{case.workload}, staleness {case.staleness}{slower}: ceilings {ceilings}"]
    for row, setup in case.setups.items():
        lines.append(f"  {fmean(case.speedups(row)):.2f}  {row.strip('*'):28}{setup}")
    return "\n".join(lines)


def render(cases: Sequence[Case], num_candidates: int) -> str:
    """The whole page."""
    plain = [case for case in cases if not case.is_slower]
    parts = [
        *_headline(plain),
        *_method(plain, num_candidates),
        *_every_row(plain),
        *_winners(plain),
        *_paper(plain),
        *_sensitivity(plain, [case for case in cases if case.is_slower]),
        *_cpu_cost([case for case in plain if case.cpu_s]),
    ]
    return "\n\n".join(parts) + "\n"


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def _text(text: str) -> str:
    return textwrap.fill(" ".join(text.split()), 130, break_on_hyphens=False, break_long_words=False)


def _by_staleness(cases: Sequence[Case]) -> dict[int, list[Case]]:
    return {each.staleness: [case for case in cases if case.staleness == each.staleness] for each in cases}


def _mean(cases: Sequence[Case], row: str = SEARCHED) -> float:
    return geometric_mean(fmean(case.speedups(row)) for case in cases)


def _with_range(case: Case) -> str:
    speedups = case.speedups(SEARCHED)
    return f"{fmean(speedups):.2f} ({min(speedups):.2f} to {max(speedups):.2f})"


def _headline(cases: Sequence[Case]) -> list[str]:
    groups = _by_staleness(cases)
    workloads = [case.workload for case in next(iter(groups.values()))]
    rows = [[str(k), *map(_with_range, own), f"**{_mean(own):.2f}**"] for k, own in groups.items()]
    low = [case for case in cases if case.staleness <= 1] or cases
    worst = min(cases, key=lambda case: fmean(case.speedups(SEARCHED)))
    allowed = {
        k: geometric_mean(min(case.ceilings()) for case in own) for k, own in _by_staleness(low).items()
    }
    ceilings = " and ".join(
        f"{'an estimated' if k else 'at most'} {ceiling:.2f} at staleness {k}"
        for k, ceiling in allowed.items()
    )
    return [
        "# Results",
        "<!-- Written by `python -m benchmarks.studies.results`; edit benchmarks/studies/results_page.py. -->",
        _text(
            """The table gives the throughput of the setup that [`sim search`](search.md) finds, over that of the
            best static setup. It shows the mean and the range over fresh seeds. **All figures are simulated, on a
            GPU that has no [calibration](fidelity.md).**"""
        ),
        _table(["Staleness", *workloads, "Geometric mean"], rows),
        _text(
            f"""At staleness 0 and 1 together the geometric mean is **{_mean(low):.2f}**, which
            {"meets" if _mean(low) >= TARGET else "misses"} the project's target of {TARGET}. The
            [joint bound](#winners-and-bounds) allows {ceilings}, unless environments start ahead of their batch.
            The lowest cell is
            {fmean(worst.speedups(SEARCHED)):.2f} ({worst.workload}, staleness {worst.staleness})."""
        ),
    ]


def _method(cases: Sequence[Case], num_candidates: int) -> list[str]:
    experiment = cases[0].experiment
    assert experiment is not None
    batches = {case.workload: case.experiment.batch_size for case in cases if case.experiment}
    gpus = experiment.cluster.num_gpus
    return [
        "## Method",
        "```bash\npython -m benchmarks.studies.results   # simulates experiments/results.yaml, and resumes\n```",
        _text(
            f"""The cluster is {gpus} {experiment.hardware_config} with {experiment.model_arch_config}, and every
            run trains {experiment.total_steps} steps on groups of {experiment.n_samples}. The batch is
            {", ".join(f"{size} for {name}" for name, size in batches.items())}. These sizes give each preset about
            as many turns to simulate. They range from {min(batches.values()) // gpus} to
            {max(batches.values()) // gpus} trajectories per GPU, so a column shows the effect of its load as well
            as that of its preset."""
        ),
        _text(
            f"""The baseline is the winner of `sim search --static`: colocated or split, with load balancing and
            partial rollouts, and with its split, TP size and concurrency searched. Both searches have the same
            budget of {num_candidates} candidates and know nothing of each other; the second also tries its winner
            without mechanisms. Their winners train on the same
            trajectories at the same staleness bound, on {len(cases[0].runs[STATIC])} seeds that neither search
            used. Throughput is trained output tokens over the whole run."""
        ),
    ]


def _every_row(cases: Sequence[Case]) -> list[str]:
    parts = [
        "## Each setup and mechanism",
        _text(
            """Throughput is relative to the best static setup. Rows that are not bold use only the first fresh
            seed, so they can differ by a few percent from a bold row of the same setup. A row that begins with dots
            adds to the row above it, and keeps its GPU split and TP size. Lending puts replicas on the trainer's
            GPUs while it waits. A colocated trainer that streams lends too, because it takes its GPUs back as the
            tail drains.
            To save CPU time, single mechanisms are shown up to staleness 1."""
        ),
    ]
    for staleness, own in _by_staleness(cases).items():
        rows: list[list[str]] = []
        for row in (row for row in ROWS if any(row in case.runs for case in own)):
            cells = [f"{fmean(case.speedups(row)):.2f}" if row in case.runs else "-" for case in own]
            rows.append([row, *cells, "-" if "-" in cells else f"{_mean(own, row):.2f}"])
        rates = [fmean(run["trained_tokens_per_s"] for run in case.runs[STATIC]) for case in own]
        rows.append(["Best static, tokens/s", *(f"{rate:,.0f}" for rate in rates), ""])
        head = [f"Staleness {staleness}", *(case.workload for case in own), "Geometric mean"]
        parts.append(_table(head, rows))
    return parts


def _winners(cases: Sequence[Case]) -> list[str]:
    rows: list[list[str]] = []
    for case in cases:
        tail, work, joint, ahead = case.ceilings()
        about = "~" if case.staleness else ""
        ceilings = [f"{about}{tail:.2f}", f"{work:.2f}", f"**{about}{joint:.2f}**", f"{about}{ahead:.2f}"]
        training = fmean(run["gpu_training_share"] for run in case.runs[STATIC])
        setups = [str(case.setups[row]) for row in (STATIC, SEARCHED)]
        gain = f"{fmean(case.speedups(SEARCHED)):.2f}"
        rows.append([f"{case.workload}, {case.staleness}", *setups, f"{training:.0%}", gain, *ceilings])
    head = [
        "Workload, staleness",
        "Best static",
        "Searched",
        "Training",
        "Speedup",
        "Tail bound",
        "Work bound",
        "Joint bound",
        "Started ahead",
    ]
    low = [case for case in cases if case.staleness <= 1]
    short = [case for case in low if fmean(case.speedups(SEARCHED)) < TARGET]
    unexplained = [
        f"{case.workload} at staleness {case.staleness}" for case in short if min(case.ceilings()) >= TARGET
    ]
    return [
        "## Winners and bounds",
        _text(
            """The last four columns are the largest speedups that
            [bounds for any setup](regret.md#bounds-for-any-setup) allow.
            The tail bound serves each batch's longest trajectories alone on the fastest replica, and then
            trains on their groups. The work bound keeps every GPU at its most efficient batch size, with no tail.
            The joint bound adds that the longest trajectory's replica pays the fixed part of each of its decode
            steps, and that whatever shares those steps delays it. An environment starts when its batch is admitted,
            as under every built-in policy; the last column is the joint bound if start-ups were hidden by starting
            ahead. **A figure with ~ is an estimate:** above staleness 0, a group whose first token comes late can
            move to a later step. Training is its share of the static setup's GPU time:
            hiding all of it would give 1 / (1 - share)."""
        ),
        _table(head, rows),
        _text(
            f"""Up to staleness 1, {len(short)} cells are short of {TARGET}, and the joint bound is below
            {TARGET} in {len(short) - len(unexplained)} of them.
            {f"It does not rule the target out for {', '.join(unexplained)}." if unexplained else ""}
            The bound grants known lengths, free migration, and GPUs that change their TP size or role at no cost,
            so the distance to it is not a gain that a known policy would reach. Starting ahead would
            speed up the static setup too."""
        ),
        _text(
            """[Streaming](streaming.md) can only hide training behind the tail. Where training is a small share, the
            tail bound leaves little to gain. Where it is a large share, the GPUs are busy anyway, and a replica that
            sleeps saves only the fixed part of its decode steps. The rule by which the trainer takes GPUs back was
            developed on these presets."""
        ),
    ]


def _paper(cases: Sequence[Case]) -> list[str]:
    own = [case for case in cases if case.workload == "r2e_gym"]
    on_policy = next((case for case in own if case.staleness == 0), None)
    if on_policy is None or any(
        row not in case.runs for case in own for row in (SPLIT, COLOCATED, *EVEN.values())
    ):
        return []

    def over_even(row: str, tp: int) -> list[str]:
        return [f"{case.speedups(row, EVEN[tp])[0]:.2f}" for case in own]

    colocated = on_policy.runs[COLOCATED][0]["trained_tokens_per_s"]
    rows = [
        ["Best split over the even split at TP 4", f"{PAPER_PLANNER:.2f}", *over_even(SPLIT, 4)],
        *(
            [f"Searched over the even split at TP {tp}", f"{PAPER_LADDER:.2f}", *over_even(SEARCHED, tp)]
            for tp in EVEN
        ),
        [
            "Searched over colocation at staleness 0",
            "up to 3.0, over its baselines",
            *(f"{case.runs[SEARCHED][0]['trained_tokens_per_s'] / colocated:.2f}" for case in own),
        ],
    ]
    return [
        "## Beside the paper",
        _text(
            """The paper's figures (arXiv 2606.03077, version 2) were measured on 48 A800, and ours are for the
            r2e_gym preset. The TP size of its even split is not known here, and that choice decides the ratio. The
            mechanisms differ too: [the paper's own ablation](planner.md#the-papers-ablation) is simulated
            separately. Nothing was tuned towards these figures."""
        ),
        _table(["Comparison", "Paper", *(f"Staleness {case.staleness}" for case in own)], rows),
    ]


def _sensitivity(plain: Sequence[Case], slower: Sequence[Case]) -> list[str]:
    if not slower:
        return []
    before = [case for case in plain if case.staleness == SLOWER_STALENESS]
    means = [geometric_mean(case.speedups(SEARCHED)[0] for case in each) for each in (before, slower)]
    rows = [
        [
            case.workload,
            str(case.setups[STATIC]),
            *(f"{each.speedups(SEARCHED)[0]:.2f}" for each in (usual, case)),
        ]
        for usual, case in zip(before, slower, strict=True)
    ]
    return [
        "## If TP 4 and 8 are slower",
        _text(
            f"""No engine step at TP 4 or 8 has been measured. Here they take 30 % longer
            (`cost.rollout.step_time_factors`), at staleness {SLOWER_STALENESS}. The static setup is searched again,
            and the searched one stays as it was. On the first fresh seed the geometric mean goes from
            {means[0]:.2f} to {means[1]:.2f}."""
        ),
        _table(["Workload", "Best static if slower", "Speedup as estimated", "Speedup if slower"], rows),
    ]


def _cpu_cost(cases: Sequence[Case]) -> list[str]:
    ratios = {
        name: [case.cpu_s[row] / case.cpu_s[baseline] for case in cases]
        for name, (row, baseline) in TIMED.items()
        if cases and all(row in case.cpu_s for case in cases)
    }
    if not ratios:
        return []
    rows = [
        [
            name,
            *(f"{ratio:.2f}" for ratio in own),
            f"{sum(ratio <= CPU_TARGET for ratio in own)} of {len(own)}",
        ]
        for name, own in ratios.items()
    ]
    return [
        "## What the mechanisms cost to simulate",
        _text(
            f"""This is the measured CPU time of a simulation over that of plain colocation with load balancing on
            the same replicas. The target is at most {CPU_TARGET:g}. Each time is the least of {TIMED_REPEATS} runs of
            {TIMED_STEPS} steps at staleness {TIMED_STALENESS}, {"with" if cases[0].is_compiled else "without"} the
            [compiled build](performance.md#the-compiled-build). For `cmlfq`, half of the GPUs form replicas of half
            the TP size, so that it has two buckets. On a shared machine, ratios vary by up to a fifth."""
        ),
        _table(["Mechanisms", *(case.workload for case in cases), "Within the target"], rows),
        _text(
            """`cmlfq_cost` trains a length predictor on every finished trajectory, and asks it before every turn.
            At each poll it asks again for every turn in flight, which costs most where turns are long and many."""
        ),
    ]
