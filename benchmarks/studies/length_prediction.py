"""How often each predictor names the bucket of a trajectory's remaining length, on two public traces."""

from typing import Final

from benchmarks.publishing.store import ROOT, Result, hashes
from libra.system.progress_bar import Bar
from sim.validation.route_accuracy.cases import Score, read_trace
from sim.validation.route_accuracy.measure import table_of

_TRACES: Final = {
    "Terminal-Bench": ("terminalbench_miniswe_turns.csv", "_([0-9]+)$", (2000.0, 6000.0)),
    "tau-bench airline": ("taubench_airline_turns.csv", "^(tau_[0-9]+)_", (300.0, 800.0)),
}
"""The file in `data/`, the pattern of its prompts' ids, and the edges of the buckets in tokens."""
_PAYLOAD_LIMITS: Final = (500.0, 5000.0)
_PREDICTORS: Final = {
    "majority class": "The most frequent bucket",
    "tool + outcome + payload": "Tool, outcome and payload",
    "id_turn (prompt id + turn)": "Prompt id and turn (`id_turn`)",
    "ours": "That of `cmlfq_cost`",
    "ours without prompt id": "The same without the prompt id",
}


def length_prediction() -> Result:
    """Score the predictors on both traces."""
    scores, subsets = list[dict[str, Score]](), list[str]()
    for name, (file, pattern, edges) in _TRACES.items():
        asked = read_trace(ROOT / "data" / file, pattern)
        scores.append(table_of(asked, edges, _PAYLOAD_LIMITS, Bar(disable=True)).scores)
        subsets.append(
            f"`data/{file}` has {len(asked.trajectories)} trajectories of {name}, and its buckets end at "
            f"{edges[0]:,.0f} and {edges[1]:,.0f} tokens."
        )
    table = [["Predictor", *(f"{name}, hit % (standard error)" for name in _TRACES)]]
    for key, label in _PREDICTORS.items():
        hits = [f"{100 * each[key].hit:.1f} ({100 * each[key].hit_error:.1f})" for each in scores]
        table.append([label, *hits])
    code = ["libra/policies/prediction", "libra/workloads", "sim/validation/route_accuracy"]
    return Result(
        "length_prediction",
        command="python -m benchmarks.studies length_prediction",
        hardware=" ".join(["They are measured.", *subsets]),
        inputs=hashes(["benchmarks/studies/length_prediction.py", *code]),
        tables={"predictors": table},
    )
