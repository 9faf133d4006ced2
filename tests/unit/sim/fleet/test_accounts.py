"""Where GPU time went: by slice, and against what was due."""

from itertools import groupby, pairwise

import pytest

from libra.fleet.pipeline import gpu_ids
from libra.fleet.view import FleetPlan, Grant
from libra.record.fleet_runs.metrics import fleet_metrics
from libra.record.fleet_runs.timeline import Shares, Use
from sim.fleet.pipeline_model import Breakage, Fault
from tests.support.fleets import Played, cross_overlap, guest
from tests.unit.libra.fleet.pools import Priority, Role, Scripted, ev, pool, spec


def per_gpu(played: Played) -> dict[int, list[tuple[float, float]]]:
    """Begin and end of every slice, by GPU, in order."""
    rows = sorted(
        (gpu, one.begin_s, one.end_s) for one in played.run.timeline.slices for gpu in gpu_ids(one.gpus)
    )
    return {gpu: [row[1:] for row in own] for gpu, own in groupby(rows, key=lambda row: row[0])}


@pytest.mark.parametrize("faults", [{}, {"a": Fault(Breakage.DEAF, 1)}], ids=["healthy", "one breaks"])
def test_slices_and_idle_time_add_up_to_wall_time(faults):
    """No GPU is counted twice, and none is forgotten."""
    played = Played(cross_overlap(faults), 4, move_timeout_s=40.0)
    run = played.run
    busy_s = 0.0
    for slices in per_gpu(played).values():
        assert all(end <= begin for (_, end), (begin, _) in pairwise(slices))
        busy_s += sum(end - begin for begin, end in slices)
    assert busy_s + run.timeline.gpu_s["", Use.IDLE] == pytest.approx(4 * run.end_s)
    assert sum(fleet_metrics(run).uses.values()) == pytest.approx(1.0)
    assert {name for name, use in run.timeline.gpu_s if use is Use.UNHEALTHY} == set(faults)


def test_alone_it_has_all_gpus_and_more_than_its_due_at_the_end():
    """Nobody is due more ranks than it has trajectories to come."""
    (share,) = Played([guest("a", (0, 1), (0, 1, 2, 3))], 4).run.shares
    assert share.had_gpu_s == pytest.approx(4 * share.open_s)
    assert 3 * share.open_s < share.due_gpu_s < share.had_gpu_s
    assert share.unserved_s == pytest.approx(3.0)  # its first ranks wake; later two of them stay awake


def test_dues_go_by_weight_and_only_to_who_reaches_a_gpu():
    """a reaches 0 to 2, b 2 and 3 with twice the weight; then b's trainer takes 3, and then a wants nothing."""
    specs = [spec("a", (0,), (0, 1, 2)), spec("b", (3,), (2, 3), weight=2.0)]
    script = Scripted()
    fleet = pool(4, script)
    shares = Shares(fleet, specs, window_s=10.0)

    def tell(now_s: float, event: ev.FleetEvent) -> None:
        shares.observe(fleet.handle(now_s, event))

    for one in specs:
        tell(0, ev.PipelineRegistered(one))
        tell(0, ev.PipelineAdmitted(one.pipeline_id))
        tell(0, ev.DemandOpened(one.pipeline_id, 0, 4))
    script.next = FleetPlan(grant=(Grant("b_actor_train"),))
    tell(10, ev.GpusRequested("b", Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING))
    tell(20, ev.DemandClosed("a", 0))
    shares.close(30)
    due = {(row.begin_s, row.pipeline_id): row.due_gpu_s for row in shares.rows}
    assert due == pytest.approx(
        {
            (0, "a"): 10 * (2 + 1 / 3),
            (0, "b"): 10 * (1 + 2 / 3),
            (10, "a"): 10 * (2 + 1 / 3),
            (10, "b"): 10 * 2 / 3,
            (20, "b"): 10,
        }
    )
    assert all(row.unserved_s == 10 and row.had_gpu_s == 0 for row in shares.rows)


def test_windows_add_up():
    whole = Played(cross_overlap(), 4).run.shares
    parts = Played(cross_overlap(), 4, sim={"window_s": 50.0}).run.shares
    for share in whole:
        own = [part for part in parts if part.pipeline_id == share.pipeline_id]
        assert len(own) > 2
        for name in ("open_s", "unserved_s", "had_gpu_s", "due_gpu_s"):
            assert sum(getattr(part, name) for part in own) == pytest.approx(getattr(share, name))


def test_a_pipeline_is_charged_its_own_gpu_time_and_not_the_idle_time():
    run = Played([guest("a", (0, 1), (0, 1, 2, 3))], 4).run
    (figures,) = fleet_metrics(run).pipelines
    assert 3600 * figures.gpu_h == pytest.approx(4 * run.end_s - run.timeline.gpu_s["", Use.IDLE])
