"""Whole fleets on stand-in engines and trainers: the step protocol, failures, resuming, status and the record."""

import asyncio
import json
import signal

import pytest

from executor.cli.main import main
from executor.fleet import pipeline as pipeline_module
from executor.fleet import runner as runner_module
from executor.storage.checkpoints import version_reached
from executor.storage.run_state import Exit, RunState, request_stop
from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.fleet.allocators.fair_share import FairShare
from libra.fleet.events import Tick
from libra.fleet.view import FleetPlan, PlanRefused
from libra.record.fleet_runs.metrics import fleet_metrics
from libra.record.reader import Run
from sim.cli.main import main as sim_main
from sim.validation.replay import replay, runs_below
from tests.support.fake_fleet import LAYOUTS, for_both, run_fake_fleet
from tests.support.fake_run import FakeTrainer
from tests.support.fake_server import Faults

ON_POLICY = for_both("max_head_offpolicyness=0")


def assert_clean(run, status=Exit.DONE):
    """No GPU had two users, the ledger is empty, and the pool and every pipeline replay."""
    view = run.runner.pool.view
    assert run.ending.status is status, run.said
    assert run.clashes == []
    assert (view.free, dict(view.pipelines), dict(view.gangs)) == (view.all_gpus, {}, {})
    assert replay(run.root).difference == ""


def commands(run, kind):
    return [row | json.loads(row["fields"]) for row in run.table("commands") if row["type"] == kind]


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("staleness", [0, 2])
def test_both_finish_with_the_preemptions_that_the_layout_demands(tmp_path, layout, staleness):
    run = run_fake_fleet(tmp_path, layout, *for_both(f"max_head_offpolicyness={staleness}"))
    assert_clean(run)
    assert len(runs_below(run.root)) == 3
    for name in "ab":
        assert [row["version"] for row in run.steps(name)] == [1, 2, 3]
        assert len(set(run.prompts(name))) == 6
        assert max(row["staleness_mean"] for row in run.steps(name)) <= staleness
        assert (run.root / "pipelines" / name / "final" / "STEP").read_text() == "3\n"
    sleeps = commands(run, "SleepRank")
    assert any("actor_train gets its GPUs" in each["reason"] for each in sleeps)
    for_peer = [each for each in sleeps if not each["reason"].startswith(each["pipeline_id"])]
    assert bool(for_peer) == (layout != "disjoint")


def test_demand_opens_before_the_trainer_releases_and_awake_engines_are_synced_before(tmp_path):
    alone = asyncio.Event()

    class Waiting(FakeTrainer):
        """Ends no step while b may still take the engines that must stay awake."""

        async def step(self, batch, version):
            await alone.wait()
            return await super().step(batch, version)

    async def during(run):
        await run.until(lambda: run.steps("b") and "b" not in run.runner.pool.view.pipelines)
        alone.set()

    sets = (*ON_POLICY, "fleet.pipelines.b.set.total_steps=1")
    run = run_fake_fleet(tmp_path, "partial", *sets, trainers={"a": Waiting(step_s=0.01)}, during=during)
    assert_clean(run)
    kinds = ("DemandOpened", "DemandClosed", "GpusRequested", "GpusReleased")
    told = [row["type"] for row in run.table("events") if row["pipeline_id"] == "a" and row["type"] in kinds]
    step = ["DemandClosed", "GpusRequested", "DemandOpened", "GpusReleased"]
    start = ["GpusRequested", "GpusReleased"] * 2
    assert told == [*start, "DemandOpened", *step, *step, "DemandClosed", "GpusRequested", "GpusReleased"]
    # At staleness 0 the demand opens only when every engine that is awake has the new weights.
    assert "WeightsLoaded" in set(Run.open(run.root / "pipelines/a/attempts/001").events["type"])


def test_turns_that_a_peer_preempts_keep_their_tokens(tmp_path):
    long = for_both("workload.environment.answer_length=7", "total_steps=2")
    sets = (*long, "fleet.allocator={kind: round_robin, turn_s: 0.15}")
    run = run_fake_fleet(tmp_path, "one GPU", *ON_POLICY, *sets, tokens_per_s=25)
    assert_clean(run)
    steps = [step for name in "ab" for step in Run.open(run.root / f"pipelines/{name}/attempts/001").steps()]
    aborted = [step.event for step in steps if type(step.event).__name__ == "TurnFailed"]
    assert any(event.output_tokens for event in aborted)
    assert {event.kind for event in aborted} == {"aborted"}
    assert [run.prompts(name) for name in "ab"] == [[0, 1, 2, 3]] * 2


@pytest.mark.parametrize("yield_after_s", ["null", "0.05"])
def test_a_pipeline_that_only_waits_for_tools_can_yield_its_gpu(tmp_path, yield_after_s):
    environment = (
        "{kind: 'benchmarks.gpu.whole_run.fleet:ToolEnvironment', prompt_tokens: 8, output_tokens: 2, "
    )
    environment += "result_tokens: 2, tool_s: 1.0}"
    sets = (*for_both("total_steps=1", f"workload.environment={environment}"), "fleet.allocator={}")
    run = run_fake_fleet(tmp_path, "one GPU", *ON_POLICY, *sets, f"fleet.yield_after_s={yield_after_s}")
    assert_clean(run)
    pauses = [
        json.loads(row["fields"])["is_paused"] for row in run.table("events") if row["type"] == "DemandPaused"
    ]
    assert pauses.count(True) == pauses.count(False)
    assert bool(pauses) == (yield_after_s != "null")


def test_under_strict_the_first_error_cancels_the_peer_and_stays_on_top(tmp_path, capsys):
    sets = (*ON_POLICY, "fleet.strict=true", "fleet.pipelines.a.set.total_steps=500")
    run = run_fake_fleet(tmp_path, "full", *sets, trainers={"b": FakeTrainer(fail_at=2)})
    assert_clean(run, Exit.FAILED)
    assert run.ending.first_error == "pipeline b: trainer: step failed: out of luck"
    assert {name: each.status for name, each in run.ending.pipelines.items()} == {"a": 130, "b": 1}
    assert main(["status", str(run.root)]) == 0
    assert capsys.readouterr().out.startswith("first error  pipeline b: trainer: step failed")


def test_without_strict_the_peer_finishes_and_only_the_failed_one_resumes(tmp_path):
    run = run_fake_fleet(tmp_path, "full", *ON_POLICY, trainers={"b": FakeTrainer(fail_at=2)})
    assert_clean(run, Exit.FAILED)
    assert [len(run.steps(name)) for name in "ab"] == [3, 1]
    again = run_fake_fleet(tmp_path, "full", *ON_POLICY)
    assert_clean(again)
    assert (again.trainers["a"].calls, sorted(again.trainers["b"].batches)) == ([], [2, 3])
    assert again.prompts("b") == list(range(6))
    with pytest.raises(UserError, match="all pipelines are finished; raise their total_steps"):
        run_fake_fleet(tmp_path, "full", *ON_POLICY)
    assert sorted(run_fake_fleet(tmp_path, "full", *ON_POLICY, fresh=True).trainers["a"].batches) == [1, 2, 3]


FAULTS = {
    "dead engine": (Faults(unhealthy=True), "health checks in a row failed"),
    "hung sleep": (Faults(stuck={"/sleep"}), "rank 0 has not answered for 180 s"),
    "failed wake-up": (Faults(failing={"/wake_up"}), "stage wake-up of the weights failed"),
}


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_broken_engine_fails_its_pipeline_and_frees_the_gpu(tmp_path, fault, strict):
    """Without `strict` it restarts from its checkpoint, on an engine that works again."""
    faults, message = FAULTS[fault]

    async def during(run):
        server, client = run.servers["a"][0], run.runner.pipelines["a"].client
        await run.until(lambda: len(run.steps("a")) == 1)
        server.faults = faults
        if faults.stuck:
            pool = run.runner.pool
            await run.until(lambda: pool.view.pipelines["a"].draining)
            await asyncio.sleep(0.2)  # a sleep that had passed the fault already ends
            await run.until(lambda: pool.view.pipelines["a"].draining)
            pool.clock._zero -= 180
            pool.tell(Tick())
        await run.until(lambda: not client.is_admitted)
        assert message in client.reason
        server.faults = Faults()

    sets = (*ON_POLICY, *for_both("total_steps=6"), f"fleet.strict={strict}")
    run = run_fake_fleet(tmp_path, "one GPU", *sets, during=during, tokens_per_s=200)
    assert_clean(run, Exit.FAILED if strict else Exit.DONE)
    assert (message in run.ending.first_error) == strict
    if not strict:
        assert [run.prompts(name) for name in "ab"] == [list(range(12))] * 2
        incidents = RunState.read(run.root / "pipelines/a").incidents
        # The stand-in engines give the same tokens for every sample, of which the run rightly warns.
        assert message in incidents[-1]


def test_a_shutdown_that_hangs_is_cut_off(tmp_path, monkeypatch):
    class Stuck(FakeTrainer):
        async def finish_save(self):
            await self.death.wait()

    monkeypatch.setattr(pipeline_module, "CANCEL_AFTER_S", 0.3)

    async def during(run):
        await run.until(lambda: run.steps("a"))
        run.runner.pipelines["a"].client.abort(UserError("it broke"))

    run = run_fake_fleet(tmp_path, "one GPU", *ON_POLICY, trainers={"a": Stuck()}, during=during)
    assert_clean(run, Exit.FAILED)
    assert run.ending.first_error == "pipeline a: it broke"
    assert "[a] its shutdown was cut off after 0.3 s" in run.said
    assert RunState.read(run.root / "pipelines/a").phase == "failed"


def test_a_trainer_that_does_not_start_frees_its_gpus(tmp_path):
    run = run_fake_fleet(tmp_path, "one GPU", trainers={"a": FakeTrainer(unready="trainer: no luck")})
    assert_clean(run, Exit.REFUSED)
    assert (run.ending.first_error, len(run.steps("b"))) == ("pipeline a: trainer: no luck", 3)


def test_status_names_the_holders_and_stop_saves_every_pipeline(tmp_path, capsys):
    shown = {}

    async def during(run):
        await run.until(lambda: all(run.steps(name) for name in "ab"))
        await run.until(lambda: RunState.read(run.root).phase == "running")
        main(["status", str(run.root), "--json"])
        shown.update(json.loads(capsys.readouterr().out))
        main(["status", str(run.root)])
        assert "\nGPU " in capsys.readouterr().out
        assert main(["stop", str(run.root)]) == 0

    sets = (*ON_POLICY, *for_both("total_steps=5000", "executor.checkpoint.interval_steps=0"))
    run = run_fake_fleet(tmp_path, "disjoint", *sets, during=during)
    assert_clean(run, Exit.STOPPED)
    assert all(each.step_s > 0 for each in fleet_metrics(run.ending.run).pipelines)
    assert {row["pipeline"] for row in shown["gpus"]} >= {"a", "b"}
    assert all(row["gpus"][0] in {"a": "01", "b": "23", "": "0123"}[row["pipeline"]] for row in shown["gpus"])
    main(["status", str(run.root), "--json"])
    after = json.loads(capsys.readouterr().out)
    assert (after["phase"], after["gpus"]) == ("stopped", [])
    assert [each["checkpoint"] for each in after["pipelines"].values()] == [
        len(run.steps(name)) for name in "ab"
    ]


def test_one_pipeline_can_be_stopped_alone(tmp_path):
    async def during(run):
        await run.until(lambda: run.steps("a"))
        request_stop(run.root / "pipelines/a", save=False)

    sets = ("fleet.strict=true", "fleet.pipelines.a.set.total_steps=5000")
    run = run_fake_fleet(tmp_path, "one GPU", *ON_POLICY, *sets, during=during)
    assert_clean(run, Exit.STOPPED)
    assert (run.ending.first_error, run.ending.pipelines["b"].status) == ("", Exit.DONE)


def test_the_time_limit_asks_for_another_allocation(tmp_path):
    async def during(run):
        await run.until(lambda: all(run.steps(name) for name in "ab"))
        run.runner.save_and_stop(EndReason.TIME_LIMIT)

    run = run_fake_fleet(tmp_path, "one GPU", *for_both("total_steps=5000"), during=during)
    assert_clean(run, Exit.CUT_OFF)
    assert run.ending.wants_allocation


@pytest.mark.parametrize("ending", ["preemption", "interrupt"])
def test_a_foreseen_ending_saves_every_pipeline_even_if_it_breaks_one(tmp_path, monkeypatch, ending):
    """A notice ends the engines. With `strict`, the failed pipeline then cancels its peer."""

    class SlowToSave(FakeTrainer):
        async def finish_save(self):
            await asyncio.sleep(0.2)
            await super().finish_save()

    monkeypatch.setattr(pipeline_module, "CANCEL_AFTER_S", 0.1 if ending == "preemption" else 45)

    async def during(run):
        await run.until(lambda: all(run.steps(name) for name in "ab"))
        if ending == "interrupt":
            signal.raise_signal(signal.SIGINT)
            return
        for pipeline in run.runner.pipelines.values():
            pipeline._launcher.preempted.set()
        await asyncio.sleep(0)
        run.runner.pipelines["a"].client.abort(UserError("replica 0 ended with status 143"))

    sets = ("fleet.strict=true", *for_both("total_steps=5000", "executor.checkpoint.interval_steps=0"))
    trainers = {name: SlowToSave() for name in "ab"}
    run = run_fake_fleet(tmp_path, "one GPU", *ON_POLICY, *sets, trainers=trainers, during=during)
    assert_clean(run, Exit.STOPPED if ending == "interrupt" else Exit.CUT_OFF)
    assert run.ending.wants_allocation == (ending == "preemption")
    for name in "ab":
        assert version_reached(run.root / "pipelines" / name / "checkpoints") == len(run.steps(name))


def test_every_evaluation_happens_on_a_shared_gpu(tmp_path):
    run = run_fake_fleet(tmp_path, "one GPU", *ON_POLICY, "executor.evaluation.interval_steps=1")
    assert_clean(run)
    for name in "ab":
        rows = (run.root / "pipelines" / name / "eval.jsonl").read_text().splitlines()
        assert [json.loads(row)["version"] for row in rows] == [0, 1, 2, 3]


@pytest.mark.parametrize(
    "sets",
    [
        ("fleet.drain_s=0.5", "fleet.lease_s=5", "fleet.allocator={kind: gap_ratio}"),
        ("fleet.allocator={kind: static_split}", *for_both("sync_interval=2", "total_steps=4")),
        for_both("heterogeneous_rollout.scheduling={scheduler_type: least_connections}"),
        for_both(
            "partial_rollout=false", "max_head_offpolicyness=0", "rollout_weight_reload_strategy=serial"
        ),
    ],
    ids=["draining", "rare syncs", "another router", "no partial rollout"],
)
def test_other_allocators_and_policies(tmp_path, sets):
    assert_clean(run_fake_fleet(tmp_path, "full", *sets))


def test_an_allocator_that_starves_a_pipeline_or_breaks_ends_the_fleet(tmp_path, monkeypatch):
    monkeypatch.setattr(runner_module, "_HEARTBEAT_S", 0.02)
    decide = FairShare.decide
    monkeypatch.setattr(FairShare, "decide", lambda self, view: FleetPlan(grant=decide(self, view).grant))
    run = run_fake_fleet(tmp_path, "disjoint")
    assert_clean(run, Exit.FAILED)
    assert run.ending.first_error.startswith("fleet.allocator: fair_share gives no GPU to a, b")
    monkeypatch.setattr(
        FairShare,
        "decide",
        lambda self, view: (
            FleetPlan(wake=decide(self, view).wake * 2) or FleetPlan(grant=decide(self, view).grant)
        ),
    )
    with pytest.raises(PlanRefused):
        run_fake_fleet(tmp_path, "disjoint")
    assert RunState.read(run.root).phase == "failed"


def test_a_fleet_that_still_runs_has_a_record(tmp_path, monkeypatch):
    monkeypatch.setattr(runner_module, "STORE_EVERY_S", 0.0)

    async def during(run):
        await run.until((run.root / "attempts/001/manifest.json").exists)
        so_far = replay(run.root / "attempts/001")
        assert (so_far.num_events > 0, so_far.difference) == (True, "")
        run.runner.interrupt()

    run = run_fake_fleet(tmp_path, "one GPU", *for_both("total_steps=5000"), during=during)
    assert_clean(run, Exit.STOPPED)
    assert run.table("events")[-1]["type"] == "PipelineStopped"
    assert sum(
        json.loads((run.ending.record / "summary.json").read_text())["uses"].values()
    ) == pytest.approx(1)


def test_the_report_draws_the_timeline_of_a_real_fleet(tmp_path, capsys):
    run = run_fake_fleet(tmp_path, "partial")
    assert sim_main(["report", str(run.root)]) == 0
    assert "pool: 4 GPUs for" in capsys.readouterr().out
    assert "Who had which GPU" in (run.root / "report.html").read_text()
    assert (run.root / "timeline.png").read_bytes().startswith(b"\x89PNG")
    assert {row["use"] for row in run.table("slices")} >= {"building", "serving", "training", "moving"}
    assert sim_main(["replay", str(run.root)]) == 0
    assert capsys.readouterr().out.startswith("3 runs, ")
