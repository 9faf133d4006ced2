"""`sim sweep --ray` on a Ray instance of its own."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.system.policies.test_own_policies import CELL
from tests.system.sweeping import NUM_CELLS, contents, members, run_to_end, start, wait_for, write_sweep
from tests.system.tiny import write_experiment

pytestmark = pytest.mark.real


@pytest.fixture
def env(tmp_path):
    # Libra arranges the same. These keep Ray from the network and the clouds' metadata services if that breaks.
    (tmp_path / "ray_bootstrap_config.yaml").write_text("{}\n")
    return {
        "HOME": str(tmp_path),
        "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # on Linux too, this makes 127.0.0.1 the node's address
        "RAY_USAGE_STATS_ENABLED": "0",
    }


def test_ray_makes_the_bytes_of_a_local_sweep_and_leaves_no_process(tmp_path, env):
    experiment = write_sweep(tmp_path)
    run_to_end(experiment, tmp_path / "local", "--jobs", "1")
    process = start(experiment, tmp_path / "ray", "--ray", "local", "--jobs", "2", **env)
    _, said = process.communicate()
    assert process.returncode == 0, said
    assert f"{NUM_CELLS} cells done" in said
    assert contents(tmp_path / "ray") == contents(tmp_path / "local")
    assert wait_for(lambda: not members(process.pid), 60.0)


def test_ray_runs_a_class_that_has_no_file(tmp_path, env):
    write_experiment(tmp_path)
    code = f"""{CELL}
import sim
on_ray = sim.sweep("tiny.yaml", [Mine], seeds=2, backend={{"kind": "ray", "address": "local"}})
assert on_ray.frame.equals(sim.sweep("tiny.yaml", [Mine], seeds=2).frame)
again = sim.sweep("tiny.yaml", [Mine], seeds=1, out="again", backend={{"kind": "ray", "address": "local"}})
print(on_ray.status, again.status)
"""
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=tmp_path, env=os.environ | env, capture_output=True, text=True
    )
    assert done.stdout.endswith("done done\n"), done.stderr


_ON_AN_OPEN_CONNECTION = """
import contextlib, json, os, psutil, ray, sim
from sim.sweeps.workers.ray_tasks import start_instance

with contextlib.ExitStack() as stack:
    start_instance(ray, stack)
    seen = {"status": sim.sweep("tiny.yaml", ["round_robin"], seeds=2, backend="ray").status}
    seen["is_open"] = ray.is_initialized()
    seen["home"] = ray.get(ray.remote(lambda: os.environ["HOME"]).remote())
    seen["listeners"] = [each.laddr.ip for each in psutil.net_connections() if each.status == "LISTEN"]
print(json.dumps(seen))
"""


def test_libras_instance_stays_on_loopback_and_a_sweep_leaves_an_open_connection_open(tmp_path, env):
    alone = ["unshare", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh"]
    if not shutil.which("unshare") or subprocess.run([*alone, "true"], capture_output=True).returncode:
        pytest.skip("a network namespace needs root and iproute2")
    write_experiment(tmp_path)
    del env["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"]
    argv = [*alone, sys.executable, "-c", _ON_AN_OPEN_CONNECTION]
    done = subprocess.run(argv, cwd=tmp_path, env=os.environ | env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout.splitlines()[-1])
    assert {each.removeprefix("::ffff:") for each in seen.pop("listeners")} == {"127.0.0.1"}
    assert seen == {"status": "done", "is_open": True, "home": str(tmp_path)}
