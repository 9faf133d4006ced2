"""A finished run has the right status, resumes only with more steps, and is deleted by `--fresh`."""

import copy
import shutil

from executor.storage.run_folder import RunFolder
from executor.storage.run_state import RunState
from libra.core.errors import UserError
from tests.support.whole_system.job import MODEL
from tests.support.whole_system.properties.folder import trained_batches


def check_later_commands(scene, root, resolved):
    """Try further commands on a copy of the run's folder."""
    root = shutil.copytree(root, root.with_name("copy"), ignore=shutil.ignore_patterns("*.deleted"))
    config, hashes, num_steps = resolved.tree(), resolved.policy_hashes(), len(trained_batches(root))
    _check_status(scene, RunState.read(root), num_steps)

    def refusal(**changes):
        try:
            RunFolder.check(root, config | changes, fresh=False)
        except UserError as error:
            return str(error)
        return ""

    scene.require("is finished" in refusal(), "a finished run starts again")
    why = refusal(n_samples=config["n_samples"] + 1)
    scene.require(f"n_samples was {config['n_samples']}," in why, "a resume does not name a changed key", why)
    workload = copy.deepcopy(config["workload"])
    (workload["sources"]["late"]["workload"] if scene.job.mix else workload)["environment"] = None
    why = refusal(workload=workload)
    scene.require("workload.environment was {" in why, "a resume does not name a removed section", why)
    why = refusal(executor=config["executor"] | {"model_path": f"/other/{MODEL}"})
    scene.require("model_path was" in why, "another model counts as a moved one", why)
    if not scene.job.get("workload.max_prompts"):
        scene.require(not refusal(total_steps=num_steps + 1), "a finished run cannot be extended")
    RunFolder.open(root, config, hashes, fresh=True).close()
    left = {each.name for each in root.glob("[!.]*")} - {"run.json"}
    scene.require(not left, "--fresh leaves files of the old run", left)


def _check_status(scene, state, num_steps):
    is_right = (state.phase, state.step, state.job_ids) == ("done", num_steps, [])
    scene.require(is_right, "status.json is wrong", state)
    is_gone = [state.driver_is_gone(state.heartbeat_at + age_s) for age_s in (1, 3600)]
    scene.require(is_gone == [False, True], "the driver's heartbeat is misjudged", is_gone)
