# pyarrow and pandas have no type stubs, so the type checker cannot infer the types of their results.
# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false, reportUnknownParameterType=false
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Replay of a recorded run, simulated or real, as a workload."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq

from libra.core.errors import UserError
from libra.core.findings import Finding, Level, counted
from libra.core.ids import DropReason, Place, Supply
from libra.migrations.findings import stored_warnings
from libra.system.attempts import ATTEMPTS, HOST_JOB_FILE, attempts_of
from libra.workloads.shaping.sequences import with_resumed_turns
from libra.workloads.shaping.shared_prefixes import read_prefixes
from libra.workloads.table import TOOL_STATUS_CODES, Chunk

GROUPS_PER_CHUNK = 64
_ENDED = [Place.FINISHED.value, Place.TRAINING.value, Place.TRAINED.value]
_LONG_TAIL_DROP_REASONS = (
    DropReason.SURPLUS,
    DropReason.STALE,
    DropReason.SHORT_GROUP,
    DropReason.COLLECTION_TIMEOUT,
    DropReason.REQUEUED,
    DropReason.PROMPT_TOO_LONG,
)
"""The drop reasons that mostly affect long trajectories."""
_LOST_PREFIX_WARNING_FRACTION = 0.01
"""The fraction of prompt tokens in unrecorded shared prefixes above which a warning is given."""
_TRAJECTORIES = [
    "trajectory_id",
    "group_id",
    "prompt_id",
    "sample_index",
    "arrival_s",
    "start_latency_s",
    "reward",
    "place",
    "num_turns",
]
_OPTIONAL = ["source_id", "forked_tokens", "data_source"]
_TURNS = [
    "trajectory_id",
    "turn",
    "attempt",
    "prompt_tokens",
    "output_tokens",
    "prefix_tokens",
    "cached_tokens",
    "status",
    "tool_name",
    "tool_status",
    "tool_latency_s",
    "payload_tokens",
]


def record_folder(directory: Path) -> Path:
    """Return the folder with a run's recorded tables: `directory` itself, or its only attempt folder.

    A real run writes one attempt folder each time it starts or resumes. Attempts are not merged, because a
    resumed run repeats the prompts after its checkpoint.

    Raises:
        UserError: If the run has several attempts or pipelines.
    """
    if (directory / "workload").is_dir() or (directory / "trajectories.parquet").is_file():
        return directory
    attempts = attempts_of(directory)
    if attempts and (pipelines := sorted(directory.glob(f"pipelines/*/{ATTEMPTS}"))):
        names = ", ".join(path.parent.name for path in pipelines)
        raise UserError(
            f"{directory}: is a fleet of {names}; name one pipeline, such as {pipelines[0].parent}"
        )
    if len(attempts) > 1:
        raise UserError(
            f"{directory}: has {len(attempts)} attempts ({', '.join(path.name for path in attempts)}), each with "
            f"its own trajectories; name one, such as {attempts[-1]}"
        )
    return attempts[0] if attempts else directory


def is_recorded_run(directory: Path) -> bool:
    """Return whether the directory contains a run's event log, rather than an exported workload.

    Raises:
        UserError: If it contains several records, from restarts or from several pipelines.
    """
    return (record_folder(directory) / "events.parquet").is_file() and not (directory / "workload").is_dir()


def read_columns(record: Path, name: str, columns: list[str]) -> Any:
    """Read columns of a run record's table as a DataFrame, raising `UserError` if it is missing or unreadable."""
    path = record / f"{name}.parquet"
    try:
        return pq.read_table(path, columns=columns).to_pandas()
    except FileNotFoundError:
        raise UserError(f"{path}: no such file; name the directory of a finished run") from None
    except (OSError, ValueError, KeyError) as error:
        reason = str(error).splitlines()[0]
        raise UserError(f"{path}: cannot be read as a run's table ({reason}); run it again") from None


def _read_trajectories(record: Path) -> Any:
    """Read a run record's trajectories, filling in the columns that it lacks.

    `source_id` falls back to the trajectory id. Not every record has dataset ids, and that of a real run never does.
    """
    rows = read_columns(record, "trajectories", _TRAJECTORIES)
    stored = pq.read_schema(record / "trajectories.parquet").names
    optional = read_columns(record, "trajectories", [name for name in _OPTIONAL if name in stored])
    optional = optional.reindex(index=rows.index, columns=_OPTIONAL)
    names = optional["source_id"].astype(object).fillna("")
    return rows.assign(
        source_id=[name or str(each) for name, each in zip(names, rows["trajectory_id"], strict=True)],
        forked_tokens=optional["forked_tokens"].fillna(0),
        data_source=optional["data_source"].astype(object).fillna(""),
    )


def num_finished(record: Path) -> int:
    """Return the number of completed trajectories in a run record."""
    places = pq.read_table(record / "trajectories.parquet", columns=["place"]).to_pandas()["place"]
    return int(places.isin(_ENDED).sum())


def _lost_prefix_warning(turns: Any, trajectories: Any) -> str:
    """Return a warning if a replay would miss prefix cache hits that the recorded run had, or "".

    A replay loses the prefixes shared between groups. These are detected as tokens that were cached for every
    sample of a group, even the first, which can only have got them from another group.
    """
    firsts = turns[(turns["turn"] == 0) & (turns["output_tokens"] > 0)]
    firsts = firsts.merge(trajectories[["trajectory_id", "group_id"]], on="trajectory_id")
    lost = firsts.groupby("group_id")["cached_tokens"].min().sum()
    # A turn generated in chunks repeats its prompt.
    total = turns.drop_duplicates(["trajectory_id", "turn"])["prompt_tokens"].sum()
    if lost <= _LOST_PREFIX_WARNING_FRACTION * total:
        return ""
    return (
        f"the recorded run found {lost / total:.0%} of its prompt tokens in prefixes that groups shared, which its "
        "record does not name, so they are computed anew; play its trace, or a new simulation of that"
    )


class RecordedSource:
    """A workload source that replays the completed trajectories of a recorded run.

    Trajectories keep their lengths, tools and outcomes. As in the recorded run, they either arrive at fixed
    times or are fetched on demand. Dropped and unfinished trajectories are omitted and counted in `findings`. A
    turn that took several attempts gets the first attempt's prompt and the sum of the outputs.

    Missing information is filled in as follows:

    - A group's samples share the shortest of their first prompts, unless the run stored its shared prefixes.
    - A prompt shares the previous turn's whole context, up to its own length, unless an agent rewrote it.
    - A group's size is its number of completed samples.

    Attributes:
        lost_prefixes: A warning if groups shared prefixes that the record does not identify, or "".
    """

    def __init__(self, directory: Path) -> None:
        self._directory = record_folder(directory)
        trajectories = _read_trajectories(self._directory)
        self._has_forks = bool(trajectories["forked_tokens"].any())
        self._has_sources = bool((trajectories["data_source"] != "").any())
        ended = trajectories["place"].isin(_ENDED)
        self.findings = self._omission_notes(trajectories, ended)
        if any(directory.glob(f"{ATTEMPTS}/.*.partial")):
            text = f"a later attempt of {directory} is running or was killed: left out"
            self.findings.append(Finding.note("later_attempt", text))
        self._trajectories = trajectories[ended].sort_values("trajectory_id", ignore_index=True)
        if self._trajectories.empty:
            raise UserError(f"{directory}: no trajectory of this run finished; there is nothing to play")
        turns = read_columns(self._directory, "turns", _TURNS)
        self._turns = self._merged_turns(turns)
        self._prefixes = read_prefixes(self._directory)
        self.lost_prefixes = _lost_prefix_warning(turns, trajectories) if self._prefixes is None else ""
        names = [name for name in self._turns["tool_name"].unique() if isinstance(name, str)]
        self._tool_names = tuple(sorted(names)) or ("",)
        self._groups = self._trajectories["group_id"].unique()
        self._rows_of = self._trajectories.groupby("group_id").indices
        self._turn_ids = self._turns["trajectory_id"].to_numpy()
        self._next = 0
        supply = pq.ParquetFile(self._directory / "events.parquet").read_row_group(0, columns=["supply"])
        self.supply = Supply(supply.column("supply").drop_null()[0].as_py())

    def pace(self, *, has_trainer: bool) -> None:
        """Let a simulated trainer fetch a recorded verl job's prompts on demand, ignoring their arrival times.

        Those times only show when verl was ready for more prompts. The job's warnings are added to `findings`.
        Records of other jobs are unaffected.
        """
        if not (self._directory / HOST_JOB_FILE).is_file():
            return
        manifest = json.loads((self._directory / "manifest.json").read_bytes())
        self.findings += [each.at(Level.NOTE) for each in stored_warnings(manifest)]
        if has_trainer:
            self.supply = Supply.PULL
        else:
            text = "without a trainer, the recorded job's arrival times pace the run, which hides gains"
            self.findings.append(Finding.note("paced_by_record", text, "set train_gpus", key="train_gpus"))

    def group_steps(self) -> dict[int, int]:
        """Map each group id to the step that trained the group, or return {} if no steps were recorded.

        For a verl job, the step is the latest weight version that generated any of the group's tokens.
        """
        is_hosted = (self._directory / HOST_JOB_FILE).is_file()
        column = "version_last" if is_hosted else "train_step"
        rows = read_columns(self._directory, "trajectories", ["group_id", column])
        steps = rows[column].fillna(-1).groupby(rows["group_id"]).max().loc[self._groups]
        if steps.max() < 0:
            return {}
        # A negative step means that the run ended before it trained the prompt.
        return steps.where(steps >= 0, steps.max()).astype(int).to_dict()

    def next_chunk(self) -> Chunk | None:
        """Return the next batch of groups, in trajectory id order, or None at the end."""
        groups = self._groups[self._next : self._next + GROUPS_PER_CHUNK]
        if not len(groups):
            return None
        self._next += len(groups)
        rows = self._trajectories.iloc[np.concatenate([self._rows_of[group] for group in sorted(groups)])]
        ids = rows["trajectory_id"]
        start, stop = np.searchsorted(self._turn_ids, [ids.min(), ids.max() + 1])
        turns = rows[["trajectory_id"]].merge(
            self._turns[start:stop], on="trajectory_id", how="left", sort=False
        )
        counts = rows["num_turns"].to_numpy(np.int64)
        if len(turns) != counts.sum():
            raise UserError(f"{self._directory}/turns.parquet: turns are missing; run it again")
        first_turn = np.append(0, np.cumsum(counts))
        prompt, output = turns["prompt_tokens"].to_numpy(np.int64), turns["output_tokens"].to_numpy(np.int64)
        first_prompts = rows.assign(first=prompt[first_turn[:-1]]).groupby("group_id")["first"]
        shared = first_prompts.transform("min").to_numpy(np.int64)
        group_ids = rows["group_id"].to_numpy(np.int64)
        prefix_tokens = np.minimum(np.append(0, (prompt + output)[:-1]), prompt)
        known = turns["prefix_tokens"].fillna(-1).to_numpy(np.int64)
        prefix_tokens = np.where(known >= 0, np.minimum(known, prefix_tokens), prefix_tokens)
        prefix = tuple(((-1 - int(g), int(n)),) for g, n in zip(group_ids, shared, strict=True))
        if self._prefixes is not None:
            prefix = tuple(self._prefixes.get(each, ()) for each in rows["trajectory_id"].tolist())
        prefix_tokens[first_turn[:-1]] = [sum(tokens for _, tokens in each) for each in prefix]
        codes = {name: code for code, name in enumerate(self._tool_names)}
        statuses = {name: code for code, name in enumerate(TOOL_STATUS_CODES)}
        chunk = Chunk(
            trajectory_id=rows["trajectory_id"].to_numpy(np.int64),
            group_id=group_ids,
            prompt_id=rows["prompt_id"].to_numpy(np.int64),
            sample_index=rows["sample_index"].to_numpy(np.int64),
            group_size=rows.groupby("group_id")["group_id"].transform("size").to_numpy(np.int64),
            # Pulled prompts are available from the start. Their recorded times only show when they were
            # fetched.
            arrival_s=rows["arrival_s"].to_numpy(np.float64) * (self.supply is Supply.PUSH),
            start_latency_s=np.nan_to_num(rows["start_latency_s"].to_numpy(np.float64)),
            reward=rows["reward"].to_numpy(np.float64),
            source_id=tuple(rows["source_id"]),
            prefix=prefix,
            first_turn=first_turn,
            prompt_tokens=prompt,
            output_tokens=output,
            prefix_tokens=prefix_tokens,
            tool=turns["tool_name"].map(codes).fillna(0).to_numpy(np.int64),
            tool_latency_s=np.nan_to_num(turns["tool_latency_s"].to_numpy(np.float64)),
            tool_status=turns["tool_status"].map(statuses).fillna(0).to_numpy(np.int64),
            payload_tokens=turns["payload_tokens"].fillna(0).to_numpy(np.int64),
            tool_names=self._tool_names,
            forked_tokens=rows["forked_tokens"].to_numpy(np.int64) if self._has_forks else None,
            data_source=tuple(rows["data_source"]) if self._has_sources else None,
        )
        if not self._has_forks:
            return chunk
        return with_resumed_turns(chunk, turns["cached_tokens"].fillna(0).to_numpy(np.int64))

    def _omission_notes(self, trajectories: Any, ended: Any) -> list[Finding]:
        """Return notes on the unfinished and dropped trajectories, which the replay omits.

        A caveat is added if the dropped trajectories are likely to be the longest.
        """
        dropped = trajectories["place"].isin([Place.DROPPED.value, Place.SKIPPED.value])
        unfinished = Finding.detail(
            "unfinished", "trajectories were unfinished when the run ended, and are left out"
        )
        notes = counted(int((~ended & ~dropped).sum()), unfinished)
        if not dropped.any():
            return notes
        rows = read_columns(self._directory, "trajectories", ["drop_reason"])
        reasons = rows["drop_reason"].astype(object)[dropped]
        counts = reasons.fillna(DropReason.SKIPPED.value).value_counts()
        listed = ", ".join(f"{count} {reason}" for reason, count in sorted(counts.items()))
        text = f"{dropped.sum()} trajectories were dropped by the recorded run ({listed}), and are left out"
        if not any(reason.value in counts for reason in _LONG_TAIL_DROP_REASONS):
            return [*notes, Finding.detail("dropped", text)]
        text += "; those are mostly the longest, so the tail is missing and this workload is too short"
        return [*notes, Finding.note("dropped", text, "record a run that drops none")]

    def _merged_turns(self, turns: Any) -> Any:
        turns = turns.astype({"tool_name": object, "tool_status": object})
        turns = turns.sort_values(["trajectory_id", "turn", "attempt"], ignore_index=True)
        keys = turns.groupby(["trajectory_id", "turn"], sort=False)
        merged = turns[turns["status"] == "finished"].drop_duplicates(["trajectory_id", "turn"], keep="last")
        sums = keys.agg(prompt_tokens=("prompt_tokens", "first"), output_tokens=("output_tokens", "sum"))
        merged = merged.drop(columns=["prompt_tokens", "output_tokens"])
        return merged.merge(sums.reset_index(), on=["trajectory_id", "turn"], how="left")
