"""The job's own simulation ends, keeps the staleness bound, and trains on as much as the executor."""

import sim
from libra.core.errors import UserError
from libra.record.reader import Run
from tests.support.whole_system.properties.record import check_replay


def check_simulation(scene, file, out):
    """Simulate the job as a user would. Return its `Run`, or None if it did not finish."""
    job = scene.job
    try:
        result = sim.run(file, out=out)
    except UserError as error:
        has_losses = job.get("sim.faults.replica_loss.mean_time_between_losses_s")
        scene.require(has_losses and out.exists(), "the simulation fails without a fault", error)
        return None
    run = Run.open(result.directory)
    trained = run.trajectories[run.trajectories["place"] == "trained"]
    scene.require(run.manifest["exit_reason"] != "time_limit", "the simulation never ends")
    scene.require(trained["trajectory_id"].is_unique, "the simulator trains on a trajectory twice")
    is_fresh = (trained["staleness_max"] <= job.get("max_head_offpolicyness")).all()
    scene.require(is_fresh, "the simulator breaks the staleness bound")
    check_replay(scene, result.directory)
    return run


def check_batch_sizes(scene, simulated, trained, records):
    """If neither side has dropped anything, both make the same steps. trained: see `trained_batches`."""
    job = scene.job
    has_drops = any(row.drop_reason for record in records for row in record.trajectories)
    if (
        scene.happened
        or job.episode_faults
        or has_drops
        or simulated.trajectories["drop_reason"].notna().any()
    ):
        return
    sizes, predicted = (
        [sum(each.values()) for each in trained],
        simulated.train_steps["num_trajectories"].tolist(),
    )
    scene.require(sizes == predicted, "simulated and real steps differ in size", predicted, sizes)
