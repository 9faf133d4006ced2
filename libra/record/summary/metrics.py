"""Computes a run's summary metrics from its tables of turns, trajectories, train steps and replicas.

The metrics are the same whether or not the tables are written to disk. Only sums are kept in memory, plus
seven numbers per turn and a few per trajectory and KV copy. A metric that does not apply is nan.

Some metrics show whether the trained samples are biased, compared with the workload. The baseline, called the
offered samples, covers all prompts up to the last one that the run started or skipped. It includes prompts that a
policy passed over, but not resampled ones a second time. A simulation knows the samples' full lengths. A real run
knows only how far an unfinished sample got, so its offered lengths are lower bounds.

Samples in flight at the end are mostly long ones, which a longer run would have trained on. They are excluded
from the length bias, so that it does not depend on the number of steps.
"""

from array import array
from collections.abc import Mapping
from math import nan
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from libra.core.averages import mean, percentile
from libra.core.ids import REQUEUE_ID_STEP, FailureKind
from libra.cost.hardware import GIB
from libra.record.derived.columns import FINISHED_PLACES, SUMMARY_FIELDS
from libra.record.derived.time_breakdown import Attempts, gpu_time, streamed_s
from libra.record.summary.changes import NO_CHANGES, change_metrics, plan_changes
from libra.record.summary.definitions import (
    BOUNDS,
    METRICS,
    OF_EVALUATIONS,
    OF_JOBS,
    OF_MIGRATIONS,
    OF_STEPS,
    RANKS,
    TP_SIZES,
)

Floats = npt.NDArray[np.float64]
_TAIL_FRACTION: Final = 0.9

PARTS: Final = {
    "straggler_start_share": "starting_s",
    "straggler_tool_share": "in_tools_s",
    "straggler_reward_share": "in_reward_s",
    "straggler_slot_wait_share": "slot_wait_s",
    "straggler_reward_wait_share": "reward_wait_s",
}
"""The `trajectories` column that each straggler metric divides by the total duration, `life_s`."""
_COLUMNS: Final = ("life_s", *PARTS.values())
_UNIT_S: Final = 1e-6
"""The unit to which times are rounded, so that sums are exact and independent of row order."""


_ROW: Final = np.dtype(
    [
        ("id", np.int64),
        ("group", np.int64),
        ("tokens", np.int64),
        ("is_whole", np.bool_),
        ("is_touched", np.bool_),
        ("is_trained", np.bool_),
        ("is_discarded", np.bool_),
        ("is_in_flight", np.bool_),
    ]
)

BY_SOURCE: Final = {
    "started_share": "Its share of the trajectories that were trained, dropped or skipped.",
    "trained_share": "Its share of the trained trajectories.",
    "staleness_mean": "The token-weighted mean staleness of its trained trajectories.",
    "dropped_share": "Its dropped or skipped trajectories, over those and its trained ones.",
    "trained_length_mean": "The mean output tokens of its trained trajectories.",
    "reward_mean": "Their mean reward.",
}
UNNAMED: Final = "(unnamed)"
OTHERS: Final = "(others)"
_MAX_SOURCES: Final = 20
_UNIT: Final = 1e-6
"""The unit to which rewards are rounded, so that sums are exact and independent of row order."""
_SUMS: Final = ("trained", "dropped", "tokens", "staleness", "rewarded", "reward")


def _share(part: float, whole: float) -> float:
    return part / whole if whole > 0 else nan


def tail_share(finished_s: Floats, begin_s: float) -> float:
    """Return the fraction of the rollout time spent after 90 % of the trajectories have finished.

    This is (last - t90) / (last - `begin_s`), or nan if there are no trajectories or no elapsed time.
    """
    if not len(finished_s):
        return nan
    ordered = np.sort(finished_s)
    last = float(ordered[-1])
    reached = float(ordered[int(np.ceil(_TAIL_FRACTION * len(ordered))) - 1])
    return _share(last - reached, last - begin_s)


def publication_s(steps: Mapping[str, Any]) -> Floats:
    """Return the seconds that the trainer spent publishing new weights before each train step.

    `steps` has the columns of the `train_steps` table, in step order. Its `rollout_wait_s` includes this
    time. The time counts even if the trainer would otherwise have waited for trajectories.
    """
    out = np.zeros(len(steps["version"]))
    begin = np.fmax(steps["publish_started_s"], steps["finished_s"])[:-1]
    end = np.fmin(steps["publish_finished_s"][:-1], steps["started_s"][1:])
    # An unpublished step has nan times, which fmax and fmin would replace with their other argument.
    published = steps["publish_finished_s"][:-1] == steps["publish_finished_s"][:-1]
    out[1:] = np.where(published, np.maximum(end - begin, 0.0), 0.0)
    return out


class SummaryBuilder:
    """An accumulator that computes a run's summary metrics (`METRICS`) from batches of table rows.

    The rows may be split into any number of batches.
    """

    def __init__(self) -> None:
        self._attempts = Attempts()
        self._queue, self._latency, self._ttft = array("d"), array("d"), array("d")
        self._engine_queue, self._engine_latency, self._engine_ttft = array("d"), array("d"), array("d")
        self._replica_wait = array("d")
        self._trajectory_latency = array("d")
        self._started, self._finished, self._step = array("d"), array("d"), array("q")
        self._sums = dict.fromkeys(
            (
                "prompt",
                "output",
                "cached",
                "recomputed",
                "preemptions",
                "failed",
                "aborted",
                "refused",
                "turns",
            ),
            0,
        )
        self._unfinished_started = array("d")
        self._num_trajectories = self._num_finished = self._num_dropped = 0
        self._trained_tokens = self._dropped_tokens = 0
        self._end_s = nan
        self._stale_sum = 0.0
        self._stale_tokens = 0
        self._stale_min, self._stale_max = nan, nan
        self._moves = dict.fromkeys(OF_MIGRATIONS, 0.0)
        self._moved_s = {"hidden_s": array("d"), "visible_s": array("d")}
        self._steps: Mapping[str, Any] = {}
        self._replicas: Mapping[str, Any] = {}
        self._pools: Mapping[str, Any] = {}
        self._changes = NO_CHANGES
        self._data = TrainingData()
        self._outside, self._sources = OutsideTimes(), SourceMetrics()

    def add_finished_turns(self, turns: Any, ready_s: Floats) -> None:
        """Accumulate the latencies and token counts of finished turns.

        Args:
            turns: Arrays indexed by the names in `libra.record.derived.columns.SUMMARY_FIELDS`.
            ready_s: When each turn became ready to submit. Queueing time, TTFT and latency count from then,
                to include the wait at the router. The `engine_*` metrics count from submission.
        """
        waits, engine = self._attempts.times(turns, ready_s)
        self._queue.frombytes(waits.queue_s.tobytes())
        self._latency.frombytes((turns["finished_s"] - ready_s).tobytes())
        self._ttft.frombytes(waits.first_token_s.tobytes())
        self._replica_wait.frombytes(waits.replica_s.tobytes())
        self._engine_queue.frombytes(engine.queue_s.tobytes())
        self._engine_latency.frombytes(engine.latency_s.tobytes())
        self._engine_ttft.frombytes(engine.first_token_s.tobytes())
        self._sums["turns"] += len(ready_s)
        self._count_tokens(turns, ~engine.is_continued)

    def add_failed_turns(self, turns: Any) -> None:
        """Accumulate `turns` rows of failed or aborted attempts. Call this before adding the finished turns."""
        num_aborted = int(np.count_nonzero(turns["status"] == FailureKind.ABORTED.value))
        self._sums["aborted"] += num_aborted
        self._sums["failed"] += len(turns["status"]) - num_aborted
        self._sums["refused"] += int(np.count_nonzero(turns["status"] == FailureKind.PROMPT_TOO_LONG.value))
        self._count_tokens(turns, self._attempts.add_failed(turns))

    def _count_tokens(self, turns: Any, firsts: npt.NDArray[np.bool_] | list[int]) -> None:
        """Add the token and preemption counts of turn attempts to the totals.

        To count a retried turn's prompt once, prompt tokens are added only for the rows in `firsts`: the
        attempts that produced their turn's first token.
        """
        sums = self._sums
        sums["prompt"] += int(turns["prompt_tokens"][firsts].sum())
        sums["output"] += int(turns["output_tokens"].sum())
        sums["cached"] += int(turns["cached_tokens"][firsts].sum())
        sums["recomputed"] += int(turns["recomputed_tokens"].sum())
        sums["preemptions"] += int(turns["num_preemptions"].sum())

    def add_turns(self, turns: Mapping[str, Any]) -> None:
        """Accumulate rows of the `turns` table, both finished and failed."""
        done = turns["status"] == "finished"
        self.add_failed_turns({name: values[~done] for name, values in turns.items()})
        self.add_finished_turns({name: turns[name][done] for name in SUMMARY_FIELDS}, turns["ready_s"][done])

    def add_trajectories(self, trajectories: Mapping[str, Any]) -> None:
        """Accumulate rows of the `trajectories` table."""
        self._data.add(trajectories)
        self._outside.add(trajectories)
        self._sources.add(trajectories)
        place = trajectories["place"]
        done = np.isin(place, list(FINISHED_PLACES))
        self._num_trajectories += len(place)
        self._num_finished += int(np.count_nonzero(done))
        dropped = place == "dropped"
        self._num_dropped += int(np.count_nonzero(dropped))
        output = trajectories["output_tokens"]
        self._dropped_tokens += int(output[dropped].sum())
        self._trained_tokens += int(output[place == "trained"].sum())
        self._started.frombytes(trajectories["started_s"][done].tobytes())
        self._finished.frombytes(trajectories["finished_s"][done].tobytes())
        latency = trajectories["finished_s"][done] - trajectories["arrival_s"][done]
        self._trajectory_latency.frombytes(latency.tobytes())
        self._unfinished_started.frombytes(trajectories["started_s"][~done & ~dropped].tobytes())
        self._step.frombytes(trajectories["train_step"][done].astype(np.int64).tobytes())
        mean = trajectories["staleness_mean"]
        known = mean == mean
        if known.any():
            tokens = output[known]
            self._stale_sum += float((mean[known] * tokens).sum())
            self._stale_tokens += int(tokens.sum())
            low, high = trajectories["staleness_min"][known].min(), trajectories["staleness_max"][known].max()
            self._stale_min = float(np.fmin(self._stale_min, low))
            self._stale_max = float(np.fmax(self._stale_max, high))

    def add_whole(self, tables: Mapping[str, Mapping[str, Any]]) -> None:
        """Supply the complete `train_steps`, `replicas`, `pools` and `plans` tables, keyed by name."""
        self._steps, self._replicas, self._pools = (
            tables[name] for name in ("train_steps", "replicas", "pools")
        )
        self._changes = change_metrics(plan_changes(tables["plans"], self._steps, self._pools))

    def add_migrations(self, migrations: Mapping[str, Any]) -> None:
        """Accumulate rows of the `migrations` table."""
        sums = self._moves
        copy, done = migrations["kind"] == "copy", migrations["status"] == "finished"
        sums["num_kv_migrations"] += float(np.count_nonzero(copy & done))
        sums["num_failed_migrations"] += float(np.count_nonzero(copy & ~done))
        sums["num_recompute_migrations"] += float(np.count_nonzero(~copy))
        sums["migrated_kv_tokens"] += float(migrations["num_tokens"][copy].sum())
        sums["migrated_kv_gib"] += float(migrations["num_bytes"][copy].sum()) / GIB
        sums["migration_recomputed_tokens"] += float(migrations["num_tokens"][~copy].sum())
        for part in ("hidden_s", "visible_s"):
            self._moved_s[part].frombytes(migrations[part][copy].tobytes())

    def result(self, end_s: float, bounds: Mapping[str, float] | None = None) -> dict[str, float]:
        """Return all metrics by name, in the order of `METRICS`, followed by the per-data-source metrics.

        Args:
            end_s: The run's end time.
            bounds: Extra metrics that the tables cannot supply, such as lower bounds on the makespan.
        """
        self._end_s = end_s
        metrics = self._train() | self._rollout() | self._turns() | self._waits() | self._moves
        metrics |= (
            self._changes | gpu_time(self._pools, self._steps, self._replicas, end_s) | self._load_metrics()
        )
        metrics |= dict.fromkeys((*PARTS, "slot_wait_mean_s"), nan) | self._outside.metrics()
        metrics |= dict.fromkeys((*BOUNDS, *OF_EVALUATIONS, *OF_JOBS), nan) | dict(bounds or {})
        for gap, bound in (("schedule_bound_gap", "schedule_bound_s"), ("bound_gap", "makespan_bound_s")):
            metrics[gap] = _share(end_s - metrics[bound], metrics[bound])
        for part, values in self._moved_s.items():
            metrics[f"migration_{part}"] = float(np.sort(np.asarray(values, dtype=np.float64)).sum())
        return {name: float(metrics[name]) for name in METRICS} | self._sources.metrics()

    def _train(self) -> dict[str, float]:
        makespan = self._end_s
        out = {"makespan_s": makespan, "num_train_steps": 0.0}
        out |= dict.fromkeys(OF_STEPS, nan)
        if self._steps and len(self._steps["version"]):
            steps = self._steps
            train_s = steps["finished_s"] - steps["started_s"] + streamed_s(steps)
            sync_s = steps["load_last_s"] - steps["publish_started_s"]
            busy = _share(float(train_s.sum()), makespan)
            out["num_train_steps"] = float(len(train_s))
            out["train_tokens_per_s"] = _share(float(steps["num_tokens"].sum()), makespan)
            out["step_s"] = mean(np.diff(steps["finished_s"], prepend=0.0))
            publish_s = publication_s(steps)
            wait_s = steps["rollout_wait_s"] - streamed_s(steps)
            out["step_rollout_wait_s"] = mean(wait_s - publish_s - steps["resize_s"])
            out["step_resize_s"] = mean(steps["resize_s"])
            out["step_publish_s"] = mean(publish_s)
            out["step_train_s"] = mean(train_s)
            out["sync_s"] = mean(sync_s[sync_s == sync_s])
            out["train_busy_share"], out["train_idle_share"] = busy, 1.0 - busy
            out["step_tail_share"] = self._step_tail_share()
            wasted = self._sums["output"] - self._trained_tokens
            out["trained_tokens_per_s"] = _share(self._trained_tokens, makespan)
            out["trained_output_tokens"] = self._trained_tokens
            out["wasted_output_tokens"] = wasted
            out["wasted_share"] = _share(wasted, self._sums["output"])
            out["leftover_output_tokens"] = wasted - self._dropped_tokens
            out |= self._data.metrics()
        return out

    def _step_tail_share(self) -> float:
        step = np.asarray(self._step, dtype=np.int64)
        started = np.asarray(self._started, dtype=np.float64)
        finished = np.asarray(self._finished, dtype=np.float64)
        order = np.argsort(step, kind="stable")
        starts = np.flatnonzero(np.diff(step[order], prepend=step[order][:1] - 1))
        shares = [
            tail_share(finished[rows], float(started[rows].min()))
            for rows in np.split(order, starts[1:])
            if len(rows) and step[rows[0]] >= 0
        ]
        known = np.array([share for share in shares if share == share], dtype=np.float64)
        return mean(known)

    def _rollout(self) -> dict[str, float]:
        out = {f"rollout_{part}_share": nan for part in ("busy", "paused", "idle", "down")}
        out |= {f"rollout_busy_share_tp{tp}": nan for tp in TP_SIZES}
        finished = np.asarray(self._finished, dtype=np.float64)
        out["tail_share"] = tail_share(finished, 0.0)
        if self._replicas:
            tp = self._replicas["tp"]
            gpu_s = {part: tp * self._replicas[f"{part}_s"] for part in ("busy", "paused", "idle", "down")}
            up = gpu_s["busy"] + gpu_s["paused"] + gpu_s["idle"]
            for part in ("busy", "paused", "idle"):
                out[f"rollout_{part}_share"] = _share(float(gpu_s[part].sum()), float(up.sum()))
            out["rollout_down_share"] = _share(float(gpu_s["down"].sum()), float((up + gpu_s["down"]).sum()))
            for tp_size in TP_SIZES:
                mine = tp == tp_size
                share = _share(float(gpu_s["busy"][mine].sum()), float(up[mine].sum()))
                out[f"rollout_busy_share_tp{tp_size}"] = share
        return out

    def _load_metrics(self) -> dict[str, float]:
        """Return the mean in-flight trajectories, mean decode batch size and tokens lost from prefix caches."""
        unfinished_s = self._end_s - np.asarray(self._unfinished_started, dtype=np.float64)
        finished_s = np.asarray(self._finished, dtype=np.float64) - np.asarray(self._started)
        in_flight_s = float(np.nansum(np.sort(np.concatenate([finished_s, unfinished_s]))))
        out = {"in_flight_mean": _share(in_flight_s, self._end_s), "decode_batch_mean": nan}
        out["lost_prefix_tokens"] = nan
        if replicas := self._replicas:
            out["decode_batch_mean"] = _share(replicas["output_tokens"].sum(), replicas["num_steps"].sum())
            if (replicas["lost_prefix_tokens"] >= 0).all():
                out["lost_prefix_tokens"] = replicas["lost_prefix_tokens"].sum()
        return out

    def _turns(self) -> dict[str, float]:
        sums, makespan = self._sums, self._end_s
        return {
            "output_tokens_per_s": _share(sums["output"], makespan),
            "trajectories_per_h": _share(3600.0 * self._num_finished, makespan),
            "num_turns": sums["turns"],
            "output_tokens": sums["output"],
            "dropped_output_tokens": self._dropped_tokens,
            "num_preemptions": sums["preemptions"],
            "recomputed_tokens": sums["recomputed"],
            "prefix_hit_rate": _share(sums["cached"], sums["prompt"]),
            "staleness_min": self._stale_min,
            "staleness_mean": _share(self._stale_sum, self._stale_tokens),
            "staleness_max": self._stale_max,
            "num_trajectories": self._num_trajectories,
            "num_finished": self._num_finished,
            "num_dropped": self._num_dropped,
            "num_failed_turns": sums["failed"],
            "num_aborted_turns": sums["aborted"],
            "num_refused_prompts": sums["refused"],
        }

    def _waits(self) -> dict[str, float]:
        out: dict[str, float] = {}
        for name, column, percents in (
            ("queue", self._queue, (95,)),
            ("turn_latency", self._latency, (50, 95, 99)),
            ("ttft", self._ttft, (95,)),
            ("replica_wait", self._replica_wait, (99.9, 100)),
            ("engine_queue", self._engine_queue, (95,)),
            ("engine_latency", self._engine_latency, (50, 95, 99)),
            ("engine_ttft", self._engine_ttft, (95,)),
            ("trajectory_latency", self._trajectory_latency, (50, 95)),
        ):
            # Sorted, so that a mean does not depend on the order in which turns were added.
            values = np.sort(np.asarray(column, dtype=np.float64))
            out[f"{name}_mean_s"] = mean(values)
            out |= {f"{name}_{RANKS[percent]}_s": percentile(values, percent) for percent in percents}
        return out


class OutsideTimes:
    """An accumulator of the time that stragglers spend outside the inference engines.

    A straggler is the last trajectory of a train step's batch to finish. The time is split into environment
    startup, tool calls, rewards and waits at their concurrency limits. Only one row per step is kept in
    memory.
    """

    def __init__(self) -> None:
        self._stragglers: dict[int, tuple[tuple[float, int], Floats]] = {}
        self._all = np.zeros(len(_COLUMNS))
        self._count = 0

    def add(self, trajectories: Mapping[str, Any]) -> None:
        """Accumulate rows of the `trajectories` table, ignoring those without timings."""
        is_known = np.isfinite(trajectories["life_s"])
        times = np.rint(np.stack([trajectories[name][is_known] for name in _COLUMNS], axis=1) / _UNIT_S)
        self._all += times.sum(axis=0)
        self._count += len(times)
        steps, finished_s, ids = (
            trajectories[name][is_known] for name in ("train_step", "finished_s", "trajectory_id")
        )
        order = np.lexsort((ids, finished_s, steps))
        is_last = np.diff(steps[order], append=-2) != 0
        for row in order[is_last & (steps[order] >= 0)].tolist():
            step, ended = int(steps[row]), (float(finished_s[row]), int(ids[row]))
            if step not in self._stragglers or ended > self._stragglers[step][0]:
                self._stragglers[step] = ended, times[row].copy()

    def metrics(self) -> dict[str, float]:
        """Return the fractions of straggler trajectories' time spent on startup, tools, rewards and waiting.

        Without a train step, all trajectories count. The result also has the mean wait at concurrency limits,
        and is empty if no trajectory has timings.
        """
        straggler_times = [times for _, times in self._stragglers.values()]
        total_time, *parts = (np.sum(straggler_times, axis=0) if straggler_times else self._all).tolist()
        if not total_time:
            return {}
        total = dict(zip(_COLUMNS, self._all.tolist(), strict=True))
        found = {name: part / total_time for name, part in zip(PARTS, parts, strict=True)}
        waited_s = (total["slot_wait_s"] + total["reward_wait_s"]) * _UNIT_S
        return found | {"slot_wait_mean_s": waited_s / self._count}


class TrainingData:
    """An accumulator that compares the trained samples with all of the workload's, to reveal length bias."""

    def __init__(self) -> None:
        self._parts: list[npt.NDArray[np.void]] = [np.empty(0, _ROW)]

    def add(self, trajectories: Mapping[str, Any]) -> None:
        """Accumulate rows of the `trajectories` table."""
        place, offered = trajectories["place"], trajectories["offered_tokens"]
        is_finished = np.isin(place, list(FINISHED_PLACES)) | ~np.isnan(trajectories["finished_s"])
        is_predicted = ~is_finished & (offered >= 0)
        rows = np.empty(len(place), _ROW)
        rows["id"], rows["group"] = trajectories["trajectory_id"], trajectories["group_id"]
        rows["tokens"] = np.where(is_predicted, offered, trajectories["output_tokens"])
        rows["is_whole"] = is_finished | is_predicted
        rows["is_touched"], rows["is_trained"] = place != "backlog", place == "trained"
        is_abandoned = (place == "dropped") | (place == "skipped")
        rows["is_discarded"] = is_abandoned & (trajectories["drop_reason"] != "requeued")
        rows["is_in_flight"] = rows["is_touched"] & ~rows["is_trained"] & ~is_abandoned
        self._parts.append(rows)

    def metrics(self) -> dict[str, float]:
        """Return the sample length, length bias and prompt count metrics, or {} if nothing was trained."""
        rows = np.concatenate(self._parts)
        trained = rows[rows["is_trained"]]
        if not len(trained):
            return {}
        drawn = rows[rows["id"] < REQUEUE_ID_STEP]
        offered = drawn[drawn["id"] <= drawn["id"][drawn["is_touched"]].max(initial=-1)]
        known = np.sort(offered[offered["is_whole"] | (offered["tokens"] > 0)], order="id")
        lengths = known["tokens"]
        trained_mean, offered_mean = mean(trained["tokens"]), mean(lengths)
        settled_mean = mean(lengths[~known["is_in_flight"]])
        factor = trained_mean / settled_mean if settled_mean else nan
        return {
            "num_trained": len(trained),
            "trained_length_mean": trained_mean,
            "trained_length_p95": percentile(trained["tokens"], 95),
            "offered_length_mean": offered_mean,
            "offered_length_p95": percentile(lengths, 95),
            "length_bias": factor - 1,
            "num_unknown_lengths": int(np.count_nonzero(~offered["is_whole"])),
            "num_trained_prompts": len(np.unique(trained["group"])),
            "num_untrained_prompts": len(np.setdiff1d(offered["group"], trained["group"])),
            "num_discarded_prompts": len(np.setdiff1d(rows["group"][rows["is_discarded"]], trained["group"])),
        }


class SourceMetrics:
    """An accumulator that computes per-data-source metrics from batches of `trajectories` rows."""

    def __init__(self) -> None:
        self._sums: dict[str, Floats] = {}

    def add(self, trajectories: Mapping[str, Any]) -> None:
        """Add trained, dropped and skipped trajectories to their data source's totals.

        Trajectories left over at the end of the run, or dropped only to resample their prompt, do not count.
        """
        place, reward = trajectories["place"], trajectories["reward"]
        is_trained = place == "trained"
        is_dropped = ((place == "dropped") | (place == "skipped")) & (
            trajectories["drop_reason"] != "requeued"
        )
        tokens = trajectories["output_tokens"] * is_trained
        has_reward = is_trained & np.isfinite(reward)
        staleness = np.rint(np.nan_to_num(trajectories["staleness_mean"]) * tokens)
        rewards = np.rint(np.where(has_reward, reward, 0.0) / _UNIT)
        terms = np.stack([is_trained, is_dropped, tokens, staleness, has_reward, rewards], axis=1)
        names = np.array([each if isinstance(each, str) else UNNAMED for each in trajectories["data_source"]])
        for name in set(names[is_trained | is_dropped].tolist()):
            self._sums[name] = self._sums.get(name, 0.0) + terms[names == name].sum(axis=0)

    def metrics(self) -> dict[str, float]:
        """Return the per-source metrics, or {} if the run had a single data source or trained nothing."""
        by_source = self._largest()
        total = dict(zip(_SUMS, sum(by_source.values(), np.zeros(len(_SUMS))).tolist(), strict=True))
        if len(by_source) < 2 or not total["trained"]:
            return {}
        found: dict[str, float] = {}
        for name, sums in by_source.items():
            own = dict(zip(_SUMS, sums.tolist(), strict=True))
            ended = own["trained"] + own["dropped"]
            values = (
                ended / (total["trained"] + total["dropped"]),
                own["trained"] / total["trained"],
                _share(own["staleness"], own["tokens"]),
                own["dropped"] / ended,
                _share(own["tokens"], own["trained"]),
                _share(own["reward"] * _UNIT, own["rewarded"]),
            )
            found |= {f"{metric}[{name}]": value for metric, value in zip(BY_SOURCE, values, strict=True)}
        return found

    def _largest(self) -> dict[str, Floats]:
        """Return the totals of the largest data sources, merging the rest into one "(others)" entry.

        Otherwise, a dataset with a different source name for each prompt would flood the summary.
        """
        names = sorted(self._sums, key=lambda name: (-float(self._sums[name][:2].sum()), name))
        kept = {name: self._sums[name] for name in sorted(names[:_MAX_SOURCES])}
        if rest := names[_MAX_SOURCES:]:
            kept[OTHERS] = np.sum([self._sums[name] for name in rest], axis=0)
        return kept


def by_source(metrics: Mapping[str, float], metric: str) -> dict[str, float]:
    """Extract one per-source metric (a key of `BY_SOURCE`) from a run's summary, keyed by data source."""
    opening = f"{metric}["
    return {name[len(opening) : -1]: value for name, value in metrics.items() if name.startswith(opening)}
