"""Measures whether the samples that a run trained on are biased, compared with its workload.

The baseline, called the offered samples, covers all prompts up to the last one that the run started or
skipped. It includes prompts that a policy passed over, but not resampled ones a second time. A simulation
knows the samples' full lengths. A real run knows only how far an unfinished sample got, so its offered
lengths are lower bounds.

Samples in flight at the end are mostly long ones, which a longer run would have trained on. They are excluded
from the length bias, so that it does not depend on the number of steps.
"""

from collections.abc import Mapping
from math import nan
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from libra.core.averages import mean, percentile
from libra.core.ids import REQUEUE_ID_STEP
from libra.record.derived.columns import FINISHED_PLACES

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


class TrainingData:
    """An accumulator that compares the trained samples with all of the workload's, to reveal length bias."""

    def __init__(self) -> None:
        self._parts: list[npt.NDArray[np.void]] = [np.empty(0, _ROW)]

    def add(self, trajectories: Mapping[str, Any]) -> None:
        """Accumulate `trajectories` rows. Without a `group_id` column, the metrics stay unknown."""
        if "group_id" not in trajectories:
            return
        place = trajectories["place"]
        offered = trajectories.get("offered_tokens", np.full(len(place), -1))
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

    def figures(self) -> dict[str, float]:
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
