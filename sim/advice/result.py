"""The result of `sim.advise`, and its text and JSON output."""

import json
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from textwrap import wrap
from typing import Any, Final

from libra.core.layouts import AttentionDp, counted_layouts
from libra.core.presenting import without_details
from libra.record.versions import OUTPUT_VERSION, VERSION_KEY
from libra.results.arguments import folder_of
from sim.advice.wording import change_text, diagnosis_table, gains_text, legend_of, number, summary_of
from sim.results.report_folder import report_folder
from sim.results.text import columns_of_text

_WIDTH: Final = 118
_LABEL: Final = 14


@dataclass(frozen=True, slots=True)
class Option:
    """One candidate setup (GPU layout and settings) of a training job, with its simulated time and cost.

    The baseline for comparisons is the user's own setup, except that an option on Libra's executor is compared with
    the recommended setup.

    Attributes:
        rollout_tp: The GPU count of each rollout replica.
        error_percent: The largest deviation of `step_range_s` from `step_s`, in percent.
        verdict: Whether the setup is faster or slower than the baseline, or too close to call.
        changes: The edits to the user's file, in the framework's syntax.
        file: The name under which `Advice.write` saves the edited file.
        problem: Why the setup cannot run. Its times are then None.
        shares: For the recommended option, each change's effect in percent of the original step time.
        ranges: For each change with published measurements, their count and the 80 % interval of its effect.
        fits: False if the setup is estimated to run out of memory.
        step_range_s: The 80 % interval of the step time.
        ratio_range: The 80 % interval of the step time divided by the baseline's.
        attention_dp: The replica sizes that use data-parallel attention, each with its rank count.
        margin_percent: The difference from the baseline that cost model error could explain. A job of an external
            framework has only `ratio_range`, which comes from published runs.
    """

    name: str
    framework: str
    staleness: float
    colocate: bool
    gpus: int
    train_gpus: int = 0
    trainer: str = ""
    rollout_tp: list[int] = field(default_factory=list[int])
    step_s: float | None = None
    hours: float | None = None
    gpu_hours: float | None = None
    cost: float | None = None
    error_percent: float | None = None
    bottleneck: str = ""
    verdict: str = ""
    changes: list[str] = field(default_factory=list[str])
    file: str = ""
    problem: str = ""
    shares: dict[str, float] = field(default_factory=dict[str, float])
    ranges: dict[str, tuple[int, float, float]] = field(default_factory=dict[str, tuple[int, float, float]])
    fits: bool = True
    step_range_s: tuple[float, float] | None = None
    ratio_range: tuple[float, float] | None = None
    attention_dp: AttentionDp = ()
    margin_percent: float | None = None


@dataclass(slots=True)
class Advice:
    """The result of `sim.advise`: the parsed job, its candidate setups and the recommendation.

    Attributes:
        options: The setups, with the user's first and any for Libra's executor last.
        advised: The index of the recommended option: the fastest within the job's framework and staleness
            bound, ignoring small gains. It exceeds GPU memory only if all alternatives do.
        scaling: Setups at other GPU counts.
        settings: The framework settings that were read.
        calibration: The fit to the user's log.
        folder: Where the files were written.
        not_understood: Unrecognized keys that may affect speed.
        reweighting: A note on a faster trainer config that is excluded because it changes the loss.
    """

    job: dict[str, Any]
    options: list[Option]
    advised: int
    scaling: list[Option]
    settings: dict[str, str]
    not_modelled: list[str]
    assumptions: list[str]
    warnings: list[str]
    calibration: dict[str, Any] | None
    folder: Path | None = None
    _files: Mapping[str, Callable[[Path], str | None]] = field(default_factory=dict, repr=False)
    _inputs: tuple[Path, ...] = field(default=(), repr=False)
    not_understood: list[str] = field(default_factory=list[str])
    reweighting: str = ""

    def to_json(self) -> str:
        """Serialize the advice as JSON."""
        content = {
            VERSION_KEY: OUTPUT_VERSION,
            "job": self.job,
            "summary": summary_of(self),
            "options": [asdict(each) for each in self.options],
            "scaling": [asdict(each) for each in self.scaling],
            "advised": self.advised,
            "settings": self.settings,
            "not_modelled": self.not_modelled,
            "not_understood": self.not_understood,
            "assumptions": self.assumptions,
            "warnings": self.warnings,
            "calibration": self.calibration,
            "reweighting": self.reweighting,
            "folder": self.folder and str(self.folder),
        }
        return json.dumps(content, indent=2, allow_nan=False) + "\n"

    def write(self, folder: str | Path) -> None:
        """Write each option's file and `report.html`, overwriting only earlier advice.

        Raises:
            UserError: If `folder` is a file, or an input file or a run's report would be overwritten.
        """
        from sim.advice.report import write_advice  # Imported here to avoid an import cycle.

        write_advice(self, folder_of("folder", folder), self._files, self._inputs)

    def report(self, out: str | Path | None = None) -> Path:
        """Write the advice files and return the path of `report.html`.

        `out` defaults to `self.folder`, or to `runs/advice-report` if that is unset.
        """
        folder = report_folder(out, self.folder, "advice")
        self.write(folder)
        return folder / "report.html"

    def table(self) -> list[list[str]]:
        """Return the options as a table of strings, with the header row first."""
        has_cost = self.job["price"] is not None
        rows = [["setup", "staleness", "trainer", "rollout", "bottleneck", "step s", "hours", "GPU-h"]]
        rows[0] += ["cost"] * has_cost + ["time"]
        for i, each in enumerate(self.options):
            name = f"{'*' if i == self.advised and each.fits else ' '} {each.name}"
            if each.step_s is None:
                rows.append([name, str(each.staleness), "cannot run", *[""] * (len(rows[0]) - 3)])
                continue
            rival = self.options[0 if each.framework == self.job["framework"] else self.advised]
            low_s, high_s = map(number, each.step_range_s or (each.step_s, each.step_s))
            replicas = " + ".join(counted_layouts(each.rollout_tp, each.attention_dp))
            trainer = each.trainer.replace(" x ", ",").replace(" ", "")
            limit = each.bottleneck if each.fits else "may not fit"
            row = [name, str(each.staleness), f"{each.train_gpus}: {trainer}", replicas, limit]
            row += [
                f"{number(each.step_s)} ({low_s} to {high_s})",
                number(each.hours),
                number(each.gpu_hours),
            ]
            rows.append(row + [number(each.cost)] * has_cost + [change_text(each, rival) if i else ""])
        return rows

    def understood(self, *, details: bool = True) -> dict[str, str]:
        """Return the text that explains how the job was interpreted, as {heading: paragraph}.

        It covers the job, unmodelled features, assumptions and calibration.

        Args:
            details: Whether to also list routine assumptions, which need no attention.
        """
        job, placement = self.job, "colocated" if self.job["colocate"] else "split"
        limit = f" (limit {job['max_new_tokens']:,})" if job["max_new_tokens"] else ""
        texts = {
            "Job": f"{job['model']} on {job['gpus']} {job['gpu']}, {placement}, with {job['framework_version']}. "
            f"{job['steps']:,} steps of {job['batch_size'] // job['n_samples']:,} prompts x {job['n_samples']} "
            f"samples in {job['mini_batches']} update{'s' * (job['mini_batches'] > 1)}. Responses average "
            f"{job['mean_response_tokens']:,.0f} tokens{limit}.{self._algorithm_text()}",
            "Not modelled": "; ".join(self.not_modelled),
            "Unknown keys": ", ".join(self.not_understood),
            "Assumed": "; ".join(self.assumptions if details else without_details(self.assumptions)),
            "Calibrated": self._calibration_text(),
            "Error bar": f"The ranges are from {job['error_basis']}." if "error_basis" in job else "",
        }
        return {name: text for name, text in texts.items() if text}

    def _algorithm_text(self) -> str:
        job = self.job
        if "algorithm" not in job:
            return ""
        most = f" (limit {job['max_turns']})" if job["max_turns"] not in (None, 1) else ""
        parts = {
            f"{job['mean_turns']:g} turns{most}": job["mean_turns"] > 1 or job["max_turns"] != 1,
            f"a critic ({job['critic']})": job["critic"],
            f"a reward model ({job['reward_model']})": job["reward_model"],
            f"LoRA of rank {job['lora_rank']}": job["lora_rank"],
            f"{job['generation_batches']:g} generation batches a step": job["generation_batches"] > 1,
        }
        name, extras = job["algorithm"].replace("gae", "ppo").upper(), [text for text in parts if parts[text]]
        return f" {name}{' with ' * bool(extras)}{', '.join(extras)}."

    def _calibration_text(self) -> str:
        if (fit := self.calibration) is None:
            return ""
        text = f"The error that remains on a single step is {fit['error_percent']:.1f}% (median)."
        if (logged := self.job.get("logged_peak_gib")) and (estimate := self.job["trainer_gib"]):
            text += f" The trainer's peak is {logged:.0f} GiB logged and {estimate:.0f} estimated; the larger counts."
        return text

    def choices(self) -> Iterator[tuple[str, Option]]:
        """Yield (heading, option) for any recommended change, and for one faster setup with higher staleness."""
        advised = self.options[self.advised]
        own = [each for each in self.options[1:] if each.framework == self.job["framework"] and each.step_s]
        if self.advised:
            yield "Advice", advised
        staler = [each for each in own if each.staleness > self.job["staleness"]]
        fastest_s = min((each.step_s or 0.0 for each in staler), default=0.0)
        if staler and fastest_s < 0.98 * (advised.step_s or float("inf")):
            yield "Choice", next(each for each in staler if (each.step_s or 0.0) <= 1.03 * fastest_s)

    def __str__(self) -> str:
        """Format the advice as `libra advise` prints it."""
        lines = [*wrap(summary_of(self), _WIDTH), ""]
        if self.calibration:
            lines += [*columns_of_text(diagnosis_table(self.calibration), left=1), ""]
            lines += [line for text in self.calibration["findings"] for line in _labelled("Finding", text)]
        lines += [
            line for name, text in self.understood(details=False).items() for line in _labelled(name, text)
        ]
        lines += [line for text in self.warnings for line in _labelled("Warning", text)]
        lines += ["", *columns_of_text(self.table(), left=5), legend_of(self), ""]
        for heading, each in self.choices():
            caution = " It trains on older samples, which can change what the model learns." * (
                heading == "Choice"
            )
            lines += _labelled(
                heading, f"{each.name}, staleness {each.staleness}{self._place(each)}.{caution}"
            )
            lines += _labelled("", "  ".join(change.replace(" ", "\0") for change in each.changes))
            lines += _labelled("Gains", gains_text(each))
        lines += _labelled("Left out", self.reweighting)
        if (last := self.options[-1]).framework != self.job["framework"]:
            job = shlex.quote(str((self.folder or Path()) / last.file)).replace(" ", "\0")
            lines += _labelled("With Libra", f"libra executor run {job}")
        if self.folder is not None:
            lines += _labelled(
                "Report", f"{self.folder / 'report.html'} has every setup's changes, and other cluster sizes."
            )
        return "\n".join(lines)

    __repr__ = __str__

    def _place(self, option: Option) -> str:
        return f": {self.folder / option.file}" if self.folder is not None and option.file else ""


def _labelled(label: str, text: str) -> list[str]:
    lines = wrap(text, _WIDTH - _LABEL, break_long_words=False, break_on_hyphens=False)
    return [f"{'' if i else label:<{_LABEL}}{line}".replace("\0", " ") for i, line in enumerate(lines)]
