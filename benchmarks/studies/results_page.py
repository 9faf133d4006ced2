"""Renders the measurements of `benchmarks.studies.results` as a section of a Markdown page."""

import textwrap
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from statistics import fmean, geometric_mean
from typing import Final

from benchmarks.publishing.store import markdown
from libra.config.schema import ExperimentConfig
from sim.backend.bounds.any_setup import SetupBounds
from sim.searches.setups import Setup

STATIC: Final = "Static without speculation"
STOCK: Final = "**Static with speculation**"
SEARCHED: Final = "**Searched**"
PLUS_STREAMING: Final = "+ streaming"
PLUS_SHARED: Final = "+ shared prompts"
PLUS_GROUP: Final = "+ drafts from the group"
PLUS_AHEAD: Final = "+ starting ahead"
PLUS_KV: Final = "+ `kv_aware`"
PLUS_ROUTER: Final = "+ `cmlfq_cost`"
EVEN: Final = "Even split, TP 4"
SPLIT: Final = "Best split"
SPLIT_POOL: Final = "Best split + elastic pool"
SPLIT_STREAMING: Final = "Best split + streaming"
SPLIT_LENDING: Final = "The same + partial colocation"
ROWS: Final = (
    STATIC,
    STOCK,
    PLUS_STREAMING,
    PLUS_SHARED,
    PLUS_GROUP,
    PLUS_AHEAD,
    PLUS_KV,
    PLUS_ROUTER,
    SEARCHED,
    EVEN,
    SPLIT,
    SPLIT_POOL,
    SPLIT_STREAMING,
    SPLIT_LENDING,
)
HALF: Final = {row: f"{row.strip('*')}, half acceptance" for row in (STOCK, SEARCHED)}
BASELINES: Final = {STATIC: "Over static without speculation", STOCK: "Over static with speculation"}
DETAILED_GPU: Final = "H100"
"""Single mechanisms and bounds are simulated on this GPU only, whose costs are checked against published runs."""
COLOCATED: Final = "Colocated"
MIXED: Final = "Colocated on two TP sizes"
MIXED_CMLFQ: Final = "... + streaming, `kv_aware` and `cmlfq`"
TIMED: Final = {
    "Streaming and `kv_aware`": (PLUS_KV, COLOCATED),
    "The same with `cmlfq` using idle buckets": (MIXED_CMLFQ, MIXED),
    "The same with `cmlfq_cost` instead": (PLUS_ROUTER, COLOCATED),
}
"""Lines of the table of CPU times: the row that is measured, and its baseline."""
TIMED_STEPS: Final = 10
TIMED_REPEATS: Final = 5
TIMED_STALENESS: Final = 1
_BEGIN: Final = "<!-- Begin of what `python -m benchmarks.studies.results` writes. -->"
_END: Final = "<!-- End of what `python -m benchmarks.studies.results` writes. -->"


@dataclass(slots=True)
class Case:
    """One workload at one staleness bound, on one kind of GPU.

    runs: by row, the metrics on each fresh seed. bounds: on the first. cpu_s: by row.
    """

    workload: str
    staleness: int
    gpu: str
    experiment: ExperimentConfig | None = None
    setups: dict[str, Setup] = field(default_factory=dict[str, Setup])
    runs: dict[str, list[dict[str, float]]] = field(default_factory=dict[str, list[dict[str, float]]])
    bounds: list[SetupBounds] = field(default_factory=list[SetupBounds])
    cpu_s: dict[str, float] = field(default_factory=dict[str, float])
    is_compiled: bool = False

    @property
    def name(self) -> str:
        """The case in words."""
        return f"{self.workload}, {self.gpu}, staleness {self.staleness}"

    def speedups(self, row: str, over: str = STATIC) -> list[float]:
        """Of a row's throughput over another's, on each seed that both have."""
        rate = "trained_tokens_per_s"
        return [
            ours[rate] / theirs[rate] for ours, theirs in zip(self.runs[row], self.runs[over], strict=False)
        ]

    def unequal_work(self) -> list[str]:
        """Return the rows that trained on other output tokens than the static setup on the same seed."""
        tokens = {row: [run["trained_output_tokens"] for run in runs] for row, runs in self.runs.items()}
        return [row for row, own in tokens.items() if own != tokens[STATIC][: len(own)]]

    def ceiling(self) -> float:
        """Return the largest speedup over the static setup that scheduling alone allows, on the first seed."""
        return self.runs[STATIC][0]["makespan_s"] / self.bounds[0].joint_s


def summary(case: Case) -> str:
    """The lines that the terminal shows when a case is finished."""
    rows = (
        f"  {fmean(case.speedups(row)):.2f}  {row.strip('*'):48}{case.setups.get(row, '')}"
        for row in case.runs
    )
    return "\n".join([case.name, *rows])


def render(cases: Sequence[Case], num_candidates: int, larger: Sequence[Case] = ()) -> str:
    """Return the study's section of the page. larger: jobs that are shown beside the grid of `cases`."""
    parts = [*_headline(cases), *_larger(larger), *_method(cases, num_candidates), *_every_row(cases, larger)]
    return "\n\n".join(parts) + "\n"


def with_section(page: str, section: str) -> str:
    """Return the page with the section between its two markers, which are appended if it has none."""
    head, _, rest = page.partition(_BEGIN)
    return f"{head}{_BEGIN}\n\n{section}\n{_END}" + (rest.partition(_END)[2] or "\n")


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(markdown([list(row) for row in (head, *rows)]))


def _text(text: str) -> str:
    return textwrap.fill(" ".join(text.split()), 130, break_on_hyphens=False, break_long_words=False)


def _grouped(cases: Sequence[Case], key: Callable[[Case], str]) -> dict[str, list[Case]]:
    return {key(each): [case for case in cases if key(case) == key(each)] for each in cases}


def _mean(cases: Sequence[Case], row: str, over: str) -> str:
    if any(row not in case.runs for case in cases):
        return "-"
    return f"{geometric_mean(fmean(case.speedups(row, over)) for case in cases):.2f}"


def _at_half(cases: Sequence[Case], over: str) -> str:
    return _mean(cases, HALF[SEARCHED], HALF.get(over, over))


def _headline(cases: Sequence[Case]) -> list[str]:
    groups = _grouped(cases, lambda case: f"{case.gpu}, {case.staleness}")
    workloads = list(_grouped(cases, lambda case: case.workload))
    speedups = [case.speedups(SEARCHED, over) for case in cases for over in BASELINES]
    spread = max(abs(each / fmean(own) - 1) for own in speedups for each in own)
    best = max(cases, key=lambda case: fmean(case.speedups(SEARCHED, STOCK))).workload
    rest = [case for case in cases if case.workload != best] or cases
    parts = [
        "## Which setup wins",
        _text(
            f"""The setup that `search` finds has **{_mean(cases, SEARCHED, STATIC)}** times the throughput of the
            best static setup without speculation, and **{_mean(cases, SEARCHED, STOCK)}** times that of the best one
            with vLLM's own speculation. These are geometric means over the cells below. Without {best}, which gains
            most, they are {_mean(rest, SEARCHED, STATIC)} and {_mean(rest, SEARCHED, STOCK)}. A single seed is
            at most {spread * 100:.0f} % from its cell."""
        ),
    ]
    for over, title in BASELINES.items():
        rows = [
            [
                name,
                *(_mean([case], SEARCHED, over) for case in own),
                f"**{_mean(own, SEARCHED, over)}**",
                _at_half(own, over),
            ]
            for name, own in groups.items()
        ]
        parts += [f"**{title}**", _table(["GPU, staleness", *workloads, "Mean", "At half acceptance"], rows)]
    return parts


def _job(case: Case) -> str:
    experiment = case.experiment
    assert experiment is not None
    gpus = f"{experiment.cluster.num_gpus} {case.gpu}"
    return f"{experiment.total_steps} steps of {experiment.model_arch_config} on {gpus}"


def _larger(cases: Sequence[Case]) -> list[str]:
    rows = [
        [
            f"{case.workload}, staleness {case.staleness}: {_job(case)}",
            *(f"{_mean([case], SEARCHED, over)} ({_at_half([case], over)})" for over in BASELINES),
        ]
        for case in cases
    ]
    return [_table(["Larger job (at half acceptance)", *BASELINES.values()], rows)] if rows else []


def _method(cases: Sequence[Case], num_candidates: int) -> list[str]:
    experiment = cases[0].experiment
    assert experiment is not None
    engine = experiment.heterogeneous_rollout.engine
    fp8 = f" On {cases[0].gpu}, every setup samples in FP8." * (engine.quantization == "fp8")
    batches = {case.workload: case.experiment.batch_size for case in cases if case.experiment}
    return [
        _text(
            f"""`python -m benchmarks.studies.results` simulates {experiment.total_steps} steps of
            {experiment.model_arch_config} on {experiment.cluster.num_gpus} GPUs, in groups of
            {experiment.n_samples}. The batch is {", ".join(f"{size} for {name}" for name, size in batches.items())}.
            Each baseline is the winner of `search --static`, which varies placement, TP size, concurrency and sync
            mode. The baselines do not share prompts, although Libra's trainer does by default.
            All three searches have {num_candidates} candidates. Their winners train on the same trajectories
            at the same staleness bound, on {len(cases[0].runs[STATIC])} seeds that no search used. Throughput is
            trained output tokens over the whole run. At half acceptance, the same winners run on one seed.
            Speculation uses `{engine.speculation.method}`.{fp8}"""
        ),
    ]


def _every_row(cases: Sequence[Case], larger: Sequence[Case]) -> list[str]:
    groups = _grouped([case for case in (*cases, *larger) if case.bounds], lambda case: case.workload)
    if not groups:
        return []
    rows = [[row, *(_mean(own, row, STOCK) for own in groups.values())] for row in ROWS]
    ceilings = [
        f"{case.ceiling():.2f} for {case.workload}" for case in cases if case.bounds and not case.staleness
    ]
    return [
        "### Each mechanism",
        _text(
            f"""The table gives the throughput on {DETAILED_GPU} relative to the static setup with speculation, as a
            geometric mean over the staleness bounds. Every row but the first speculates. A row with + adds one
            mechanism without a new search, on one seed; - means that `search` does not try it."""
        ),
        _table(["Setup", *groups], rows),
        _text(
            f"""At staleness 0, [no schedule](../../sim/backend/bounds/README.md) can beat the static setup without
            speculation by more than {", ".join(ceilings)}.
            That bound grants known lengths, free migration and GPUs that change
            their role at no cost, but none of speculation, shared prompts and starting ahead."""
        ),
    ]


def cpu_cost(cases: Sequence[Case]) -> str:
    """Return a table of the CPU time of each mechanism over that of plain colocation; "" if none was timed."""
    rows = [
        [name, *(f"{case.cpu_s[row] / case.cpu_s[baseline]:.2f}" for case in cases)]
        for name, (row, baseline) in TIMED.items()
        if cases and all(row in case.cpu_s for case in cases)
    ]
    if not rows:
        return ""
    head = f"Mechanisms, {'compiled' if cases[0].is_compiled else 'not compiled'}"
    return _table([head, *(case.workload for case in cases)], rows) + "\n"
