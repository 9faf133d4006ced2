"""Three published comparisons of two policies, to which no cost was fitted."""

from benchmarks.accuracy.policy_gains import published_pairs
from benchmarks.publishing.store import SIMULATOR, Result, hashes
from benchmarks.publishing.wording import signed, span
from benchmarks.studies.recipe import JOB


def unseen() -> Result:
    """Simulate each comparison, and set its speed-up and its two times beside the measured ones."""
    rows: list[list[str]] = []
    speedups: list[tuple[float, float]] = []
    for pair in published_pairs():
        simulated_s = list(pair.simulate({}).values())
        speedups.append((pair.measured_s[0] / pair.measured_s[1], simulated_s[0] / simulated_s[1]))
        errors = [
            signed(ours / theirs - 1) for ours, theirs in zip(simulated_s, pair.measured_s, strict=True)
        ]
        rows.append([pair.name, *(f"{each:.2f}" for each in speedups[-1]), *errors])
    *llm_d, thunder = speedups
    head = [
        "Comparison",
        "Measured speed-up",
        "Simulated",
        "Error of the baseline's time",
        "Error of the policy's",
    ]
    return Result(
        "unseen",
        command="python -m benchmarks.studies unseen",
        hardware="llm-d's authors measured on 8 H200, and SkyRL's on 40 H100. Libra simulates one seed of each.",
        inputs=hashes(
            ["benchmarks/accuracy/policy_gains.py", "benchmarks/studies/unseen.py", JOB, *SIMULATOR]
        ),
        differences=["llm-d's runs differ in the router, and ThunderAgent's in the admission policy."],
        values={
            "llm_d_measured": span(measured for measured, _ in llm_d),
            "llm_d_simulated": span(simulated for _, simulated in llm_d),
            "thunder_measured": f"{thunder[0]:.1f}",
            "thunder_simulated": f"{thunder[1]:.1f}",
        },
        tables={"speedups": [head, *rows]},
    )
