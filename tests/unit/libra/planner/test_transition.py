"""Each strategy as a story: when which step begins and ends, in round seconds, on two nodes of eight GPUs."""

from textwrap import dedent

import pytest

from libra.config.schema import ClusterConfig
from libra.core.errors import UserError
from libra.planner.placement import place
from libra.planner.problem import Plan
from libra.planner.transition import Transition, TransitionConfig, plan_transition
from libra.planner.transition_steps import Resize
from tests.support.gpu_backend import plan, round_costs

COSTS = round_costs()
NODES = ClusterConfig(2, 8)


def change(old: Plan, new: Plan, strategy, remaining_s=None, **config) -> Transition:
    """From one plan to another on two nodes."""
    settings = TransitionConfig(strategy, **config)
    return plan_transition(place(old, NODES), new, COSTS, settings, remaining_s)


def story(transition: Transition) -> str:
    """A line for each step, by its beginning, and what it costs."""
    ends: list[float] = []
    lines: list[tuple[float, float, str]] = []
    for step in transition.steps:
        begin_s = max((ends[number] for number in step.after), default=0.0)
        ends.append(begin_s + step.duration_s)
        match step.change:
            case Resize(before, after):
                what = f"trainer: {before.layout} -> {after.layout}"
            case other:
                what = f"{type(other).__name__.lower()} {other.replica}"
        lines.append((begin_s, ends[-1], what))
    told = [f"{begin_s:.0f}-{end_s:.0f} s {what}" for begin_s, end_s, what in sorted(lines)]
    return "\n".join([*told, f"stall: {transition.stall_s:.1f} s; peak: {transition.peak_gpus} GPUs"])


def tells(transition: Transition, expected: str) -> None:
    """The story is this one."""
    assert story(transition) == dedent(expected).strip()


def test_diff_starts_beside_the_old_replicas_where_there_is_room():
    """The TP 2 that both plans have stays. The other two start; then the TP 4 ends its turns, of 3 and 7 s."""
    done = change(plan(4, 4, 2, tp=4), plan(4, 2, 2, 2, tp=4), "diff", {1: [3.0, 7.0]})
    tells(
        done,
        """
        0-10 s start replica 2 (TP 2, node 0)
        0-10 s start replica 3 (TP 2, node 0)
        10-17 s drain replica 1 (TP 4, node 1)
        17-21 s stop replica 1 (TP 4, node 1)
        stall: 0.0 s; peak: 14 GPUs
        """,
    )
    assert done.note == ""


def test_diff_takes_turns_on_the_same_gpus_where_there_is_none_and_says_so():
    """Two GPUs are idle: one TP 2 starts there, the other waits for the GPUs of the TP 4."""
    done = change(plan(8, 4, 2, tp=4), plan(8, 2, 2, 2, tp=4), "diff", {0: [3.0, 7.0]})
    tells(
        done,
        """
        0-10 s start replica 2 (TP 2, node 0)
        10-17 s drain replica 0 (TP 4, node 0)
        17-21 s stop replica 0 (TP 4, node 0)
        21-31 s start replica 3 (TP 2, node 0)
        stall: 5.3 s; peak: 16 GPUs
        """,
    )
    assert done.note == "diff: 2 GPUs of new replicas are in use, so old ones stop first; spare ones avoid it"


def test_prewarm_has_all_new_replicas_ready_before_an_old_one_goes():
    """Where there is room that is what `diff` does."""
    old, new, turns = plan(4, 4, 2, tp=4), plan(4, 2, 2, 2, tp=4), {1: [3.0, 7.0]}
    assert story(change(old, new, "prewarm", turns)) == story(change(old, new, "diff", turns))


def test_prewarm_without_room_falls_back():
    old, new = plan(8, 4, 2, 2, tp=4), plan(8, 2, 2, 2, 2, tp=4)
    done = change(old, new, "prewarm")
    assert done.strategy == "restart_all"
    assert story(done) == story(change(old, new, "restart_all"))
    assert done.note.startswith(
        "prewarm needs spare GPUs (no node has room for a replica of TP 2, beside the old"
    )
    assert done.note.endswith("): restart_all instead")
    other = change(old, new, "prewarm", runtime_prewarm_no_spare_fallback_strategy="diff")
    assert other.strategy == "diff"
    assert "diff instead; diff: 4 GPUs of new replicas are in use" in other.note


def test_blue_green_drains_while_the_new_replicas_start():
    """Shorter than prewarm, and for that time only what both plans have serves."""
    tells(
        change(plan(4, 4, 2, tp=4), plan(4, 2, 2, 2, tp=4), "blue_green", {1: [3.0, 7.0]}),
        """
        0-7 s drain replica 1 (TP 4, node 1)
        0-10 s start replica 2 (TP 2, node 0)
        0-10 s start replica 3 (TP 2, node 0)
        10-14 s stop replica 1 (TP 4, node 1)
        stall: 3.3 s; peak: 14 GPUs
        """,
    )


def test_blue_green_without_room_is_refused():
    with pytest.raises(
        UserError, match=r"strategy: blue_green needs spare GPUs \(no node .*\); use cluster_swap"
    ):
        change(plan(8, 8), plan(8, 4, 4), "blue_green")


def test_restart_all_stops_everything_and_starts_everything():
    """Also what both plans have, which keeps its id."""
    tells(
        change(plan(8, 4, 2, 2, tp=4), plan(8, 4, 4, tp=4), "restart_all", {0: [3.0, 7.0]}),
        """
        0-0 s drain replica 1 (TP 2, node 0)
        0-0 s drain replica 2 (TP 2, node 0)
        0-2 s stop replica 1 (TP 2, node 0)
        0-2 s stop replica 2 (TP 2, node 0)
        0-7 s drain replica 0 (TP 4, node 0)
        7-11 s stop replica 0 (TP 4, node 0)
        11-21 s start replica 0 (TP 4, node 0)
        11-21 s start replica 3 (TP 4, node 0)
        stall: 18.5 s; peak: 16 GPUs
        """,
    )


def test_cluster_swap_gives_gpus_of_rollout_to_the_trainer_last():
    """The manual's short run: 8 to 12 GPUs of the trainer, rollout from 8 to 2:2, without room."""
    tells(
        change(plan(8, 8, tp=4), plan(12, 2, 2, tp=4), "cluster_swap", {0: [3.0, 7.0]}),
        """
        0-7 s drain replica 0 (TP 8, node 0)
        7-15 s stop replica 0 (TP 8, node 0)
        15-25 s start replica 1 (TP 2, node 0)
        15-25 s start replica 2 (TP 2, node 0)
        25-31 s trainer: TP 4 x DP 2 -> TP 4 x DP 3
        stall: 23.5 s; peak: 16 GPUs
        """,
    )


def test_cluster_swap_takes_them_from_the_trainer_first():
    tells(
        change(plan(12, 4, tp=4), plan(8, 8, tp=4), "cluster_swap", {0: [3.0, 7.0]}),
        """
        0-2 s trainer: TP 4 x DP 3 -> TP 4 x DP 2
        2-9 s drain replica 0 (TP 4, node 0)
        9-13 s stop replica 0 (TP 4, node 0)
        13-23 s start replica 1 (TP 8, node 0)
        stall: 18.0 s; peak: 16 GPUs
        """,
    )


def test_without_draining_old_replicas_stop_at_once():
    tells(
        change(
            plan(8, 8, tp=4),
            plan(12, 2, 2, tp=4),
            "cluster_swap",
            {0: [3.0, 7.0]},
            runtime_drain_before_reconfigure=False,
        ),
        """
        0-8 s stop replica 0 (TP 8, node 0)
        8-18 s start replica 1 (TP 2, node 0)
        8-18 s start replica 2 (TP 2, node 0)
        18-24 s trainer: TP 4 x DP 2 -> TP 4 x DP 3
        stall: 21.5 s; peak: 16 GPUs
        """,
    )


def test_another_layout_of_the_trainer_touches_no_replica():
    """It restarts from a checkpoint: 3 s to write, 5 to boot, 3 to read, and all of its GPUs wait."""
    done = change(plan(8, 8, tp=4), plan(8, 8, tp=8), "diff")
    tells(done, "0-11 s trainer: TP 4 x DP 2 -> TP 8 x DP 1\nstall: 11.0 s; peak: 16 GPUs")
    assert done.touched == frozenset()
    assert done.resizes_trainer


def test_the_same_plan_takes_no_step():
    done = change(plan(8, 4, 4), plan(8, 4, 4), "cluster_swap")
    assert (done.steps, done.duration_s, done.stall_s, done.resizes_trainer) == ((), 0.0, 0.0, False)
