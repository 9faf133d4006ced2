"""`benchmarks.studies.results` on a small experiment, and the bounds by which its page explains the results."""

from benchmarks.studies import results, results_page
from tests.system.sweeps.test_search import SMALL
from tests.system.tiny import files_below, write_experiment


def test_the_page_has_every_row_and_no_setup_beats_the_bounds(tmp_path, monkeypatch, capsys):
    cases, render = [], results_page.render
    monkeypatch.setattr(
        results_page, "render", lambda found, *rest: cases.extend(found) or render(found, *rest)
    )
    monkeypatch.setattr(results_page, "TIMED_STEPS", 1)
    monkeypatch.setattr(results_page, "TIMED_REPEATS", 1)
    axes = {"max_head_offpolicyness": [0, 1], "workload": {"short_math": {}}}
    acceptance = {"accepted_tokens": [0.5, 0.8, 0.9, 1.0], "group_accepted_tokens": [0.6, 0.9, 1.1, 1.2]}
    changes = {
        "sweep": {"axes": axes},
        "cluster.num_nodes": 2,
        "cost.profile": "libra",
        "cost.rollout.verification_s": 3e-4,
        results._ACCEPTANCE: acceptance,
    }
    file = write_experiment(tmp_path, SMALL | changes)
    options = {"experiment": file, "out": tmp_path / "out", "page": tmp_path / "page.md"}
    options |= {"candidates": 4, "seeds": 1, "jobs": 1}
    command = [f"--{name}={value}" for name, value in options.items()] + ["--cpu-cost"]
    (tmp_path / "page.md").write_text(results_page.with_section("# Before\n", "stale\n") + "After\n")
    assert results.main(command) == 0
    page = (tmp_path / "page.md").read_text()
    assert page.startswith("# Before\n")
    assert page.endswith("\nAfter\n")
    assert "stale\n" not in page
    on_policy, one_off = cases
    for row in results_page.ROWS:
        assert (f"| {row} | -" in page) == (row == results_page.PLUS_AHEAD)  # Maths has nothing to start.
        assert f"| {row} |" in page
    printed = capsys.readouterr().out
    assert all(f"| {row} |" in printed for row in results_page.TIMED)
    assert f"{on_policy.speedups(results_page.SEARCHED)[0]:.2f}" in page
    for case in cases:
        assert 1 < case.ceiling() < 4
        (half,) = case.speedups(results_page.HALF[results_page.STOCK])
        assert 1 < half < case.speedups(results_page.STOCK)[0]
    assert on_policy.bounds[0].tail_s > 1.3 * one_off.bounds[0].tail_s
    assert on_policy.bounds[0].work_s == one_off.bounds[0].work_s
    before = files_below(tmp_path)
    assert results.main(command) == 0
    assert files_below(tmp_path) == before
