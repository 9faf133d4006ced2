"""Actions and faults that meet in one instant, in whole runs on the whole-system test's mocks."""

from tests.support.whole_system.draw import draw_scripts
from tests.support.whole_system.job import plain_job
from tests.support.whole_system.play import play_cleanly
from tests.support.whole_system.trainer import Trainer


def test_weights_load_before_the_train_step_that_drops_the_last_trajectories_in_flight(tmp_path):
    settings = {
        "partial_rollout": False,
        "max_head_offpolicyness": 1,
        "batch_size": 6,
        "max_concurrent_rollouts": 6,
        "executor.weight_sync.mode": "direct",
        "policies.training.on_stale": "drop_finished",
        "policies.admission": {"kind": "over_provision", "surplus": "drop", "over_provision_factor": 1.5},
    }
    job = plain_job(draw_scripts(1, 60, 2, is_busy=True), settings)
    job.must_agree = True
    assert not play_cleanly(job, tmp_path).needed_jitter


def test_a_streaming_trainer_lets_its_replicas_restart_if_all_are_lost(tmp_path, monkeypatch):
    accumulate, engines = Trainer.accumulate, []

    async def lose_every_engine_once(trainer, *arguments):
        if not engines:
            engines.extend(trainer._cluster.alive)
            for engine in engines:
                trainer._scene.happened.append("dies")
                trainer._scene.books.engine_faults.append("dies")
                engine.kill()
        await accumulate(trainer, *arguments)

    monkeypatch.setattr(Trainer, "accumulate", lose_every_engine_once)
    settings = {"colocate": True, "colocated_engines": "sleep", "stream_training": True}
    settings |= {"batch_size": 12, "max_concurrent_rollouts": 4, "executor.engines.health_period_s": 0.1}
    settings["policies.training"] = {"kind": "libra.methods.overlap:OverlapTraining"}
    played = play_cleanly(plain_job(draw_scripts(1, 20, 2, is_busy=True), settings), tmp_path)
    assert len(engines) == 2
    assert played.executed.train_steps["version"].tolist() == [1, 2, 3, 4]
