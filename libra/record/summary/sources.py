"""Per-data-source metrics, such as `trained_share[math]`, for runs with several data sources."""

from collections.abc import Mapping
from math import nan
from typing import Any, Final

import numpy as np
import numpy.typing as npt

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

_Sums = npt.NDArray[np.float64]


class SourceFigures:
    """An accumulator that computes per-data-source metrics from batches of `trajectories` rows."""

    def __init__(self) -> None:
        self._sums: dict[str, _Sums] = {}

    def add(self, trajectories: Mapping[str, Any]) -> None:
        """Add trained, dropped and skipped trajectories to their data source's totals.

        Trajectories left over at the end of the run, or dropped only to resample their prompt, do not count.
        """
        if "data_source" not in trajectories:
            return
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

    def figures(self) -> dict[str, float]:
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
                _mean(own["staleness"], own["tokens"]),
                own["dropped"] / ended,
                _mean(own["tokens"], own["trained"]),
                _mean(own["reward"] * _UNIT, own["rewarded"]),
            )
            found |= {f"{metric}[{name}]": value for metric, value in zip(BY_SOURCE, values, strict=True)}
        return found

    def _largest(self) -> dict[str, _Sums]:
        """Return the totals of the largest data sources, merging the rest into one "(others)" entry.

        Otherwise, a dataset with a different source name for each prompt would flood the summary.
        """
        names = sorted(self._sums, key=lambda name: (-float(self._sums[name][:2].sum()), name))
        kept = {name: self._sums[name] for name in sorted(names[:_MAX_SOURCES])}
        if rest := names[_MAX_SOURCES:]:
            kept[OTHERS] = np.sum([self._sums[name] for name in rest], axis=0)
        return kept


def _mean(total: float, count: float) -> float:
    return total / count if count else nan


def by_source(metrics: Mapping[str, float], metric: str) -> dict[str, float]:
    """Extract one per-source metric (a key of `BY_SOURCE`) from a run's summary, keyed by data source."""
    opening = f"{metric}["
    return {name[len(opening) : -1]: value for name, value in metrics.items() if name.startswith(opening)}
