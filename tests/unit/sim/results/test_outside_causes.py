"""The explanation names what a run waits for outside the GPUs."""

import re

import pytest

from tests.support.slotted import HEADER, job, run, table

ROOMY = {"kind": "code_agent", "sandbox": {"max_concurrent": 64}}
CAUSES = {
    "tools": (ROOMY, {"calls": [30, 30]}, {}, "in tool calls, mostly shell"),
    "start": (ROOMY, {"calls": [1], "start_s": 60}, {}, "waiting for their sandboxes to start"),
    "slots": (
        {"kind": "code_agent"},
        {"calls": [20]},
        {},
        "one of the 8 slots for tool calls; about 32 would",
    ),
    "judge": ({"kind": "dataset", "reward_concurrency": 64}, {"reward_s": 30}, {}, "waiting for the judge"),
    "judge_slots": (
        {"kind": "dataset"},
        {"reward_s": 30},
        {},
        "one of the 8 slots of the judge; about 32 would",
    ),
    "evaluation": (ROOMY, {"calls": [5]}, {"max_tasks": 256, "interval_steps": 1}, "waits for evaluations"),
}


@pytest.mark.parametrize("kind", CAUSES)
def test_each_cause_is_named(tmp_path, kind):
    environment, times, evaluation, words = CAUSES[kind]
    found = run(job(environment, table(tmp_path, **times), steps=3, evaluation=evaluation)).bottleneck
    assert (found.kind, words in found.cause) == (kind, True), found
    if "slots" in kind or kind == "evaluation":  # Its setting has been simulated, and helps.
        assert re.search(r"try \S+(max_concurrent|concurrency|interval_steps)=\d+ \(simulated: ", str(found))


def test_a_slow_tool_is_named_where_only_the_stragglers_meet_it(tmp_path):
    rows = [
        f"{number},{number // 4},{turn},{800 + 300 * turn},40,{tool},{seconds},0\n"
        for number in range(128)
        for turn, (tool, seconds) in enumerate(
            [("grep", 0.1), ("build", 90 if number % 32 == 3 else 0.1), ("", 0)]
        )
    ]
    played = table(tmp_path)
    (tmp_path / "turns.csv").write_text(HEADER + "".join(rows))
    assert "in tool calls, mostly build" in str(run(job(ROOMY, played)).bottleneck)


def test_the_slots_that_it_asks_for_end_the_wait_and_are_fewer_than_the_trajectories():
    environment = {"kind": "code_agent", "max_turns": 30, "sandbox": {"max_concurrent": 2}}
    given = job(environment, {"kind": "preset", "preset": "terminal_agent", "num_prompts": 32}, batch=64)
    given["executor"]["sampling"] = {"max_new_tokens": 2048}
    slow = run(given)
    (count,) = slow.bottleneck.settings.values()
    enough = run(given, **slow.bottleneck.settings)
    assert count <= 64
    assert enough.summary["slot_wait_mean_s"] < 0.001 * slow.summary["slot_wait_mean_s"]


def test_each_node_is_told_its_share_of_the_slots(tmp_path):
    environment = {"kind": "r2e_gym", "all_nodes": True, "slots_per_node": 2}
    found = run(job(environment, table(tmp_path, calls=[20]))).bottleneck
    assert found.settings == {"workload.environment.slots_per_node": 16}


def test_the_picture_of_the_steps_has_a_row_for_the_wait(tmp_path):
    def labels(environment):
        figure = run(job(environment, table(tmp_path, calls=[20]), steps=1)).plot_steps()
        return [each.get_text() for each in figure.axes[0].get_yticklabels()]

    assert "waiting for a slot" in labels({"kind": "code_agent"})
    assert "waiting for a slot" not in labels(ROOMY)


def test_the_stragglers_shares_are_those_of_the_last_in_the_queue(tmp_path):
    """The last of 32 waits for three rounds of the 8 slots, and so lives 5 + 60 + 20 + 15 s."""
    result = run(job({"kind": "arithmetic"}, table(tmp_path, calls=[20], start_s=5, reward_s=15), steps=1))
    shares = [result.summary[f"straggler_{part}_share"] for part in ("start", "slot_wait", "tool", "reward")]
    assert shares == pytest.approx([0.05, 0.60, 0.20, 0.15], abs=0.005)
    assert result.summary["slot_wait_mean_s"] == pytest.approx((0 + 20 + 40 + 60) / 4, abs=0.1)
