"""Real Apptainer with a real repository, and with very many episodes."""

import asyncio
import gc
import json
import os
import shutil
import tracemalloc

import pytest
import yaml

from executor.cli.main import main
from executor.tasks.builtin.r2e_gym import R2EGym
from libra.config.tasks.coding import R2EGymConfig
from tests.support import real_fix_image
from tests.support.agents import call, play
from tests.support.apptainer import REPAIR, checked, closing, environment_of, write_image, write_rows

pytestmark = pytest.mark.timeout(3600)

CHANGES = (
    ("PLURALS = [\n", 'PLURALS = [\n    (r"(?i)(passer)s?by$", r"\\1sby"),\n'),
    ("SINGULARS = [\n", 'SINGULARS = [\n    (r"(?i)(passer)sby$", r"\\1by"),\n'),
    ('?[a-z])",\n', '?\\w)",\n'),
    ("        humanize(underscore(word))\n", "        humanize(underscore(word)).title()\n"),
)


def own_turns(changes):
    edits = [call("edit", path="inflection.py", old=old, new=new) for old, new in changes]
    return [call("shell", command="grep -n PLURALS inflection.py"), *edits, call("test"), call("submit")]


def r2e_turns(changes):
    path = "/testbed/inflection.py"
    edits = [call("file_editor", command="str_replace", path=path, old_str=a, new_str=b) for a, b in changes]
    tests = call("execute_bash", cmd="python -m pytest -q")
    return [call("search", search_term="PLURALS"), *edits, tests, call("finish", command="submit")]


@pytest.mark.installs
@pytest.mark.skipif(
    os.getuid() != 0 or not (shutil.which("mmdebstrap") and shutil.which("micromamba")),
    reason="building the image needs root, mmdebstrap and micromamba",
)
def test_a_real_fix_earns_1_and_half_of_it_0_with_either_set_of_tools(site, tmp_path, capsys):
    row = real_fix_image.build(tmp_path, site / "archives/inflection.tar")
    assert list(json.loads(row["expected_output_json"]).values()).count("PASSED") > 400
    task = {
        "backend": "apptainer",
        "data_path": str(write_rows(site, row)),
        "images_path": str(site / "images"),
    }
    job = {"workload": {"kind": "environment", "environment": {"kind": "r2e_gym"} | task}}
    (site / "job.yaml").write_text(
        yaml.safe_dump({"base_config": os.path.abspath("experiments/base/real_cpu.yaml")} | job)
    )
    assert main(["images", str(site / "job.yaml"), "--unpacked", "--archives", str(site / "archives")]) == 0
    assert "1 rows: 1 earn 1 with their true fix" in capsys.readouterr().out
    for tools, turns_of in {"libra": own_turns, "r2e_gym": r2e_turns}.items():
        environment = R2EGym(R2EGymConfig(**task, tools=tools, max_turns=9))
        assert not [line for line in checked(environment) if line.startswith("warning")]
        for changes, wanted in ((CHANGES, 1), (CHANGES[:2], 0)):
            reward, results = closing(environment, play(environment, environment.tasks[0], turns_of(changes)))
            assert reward == wanted, results
            assert [result.exit_code for result in results[:-1]] == [0] * (1 + len(changes))
            assert " passed" in results[-1].payload


# A container's place takes over 1,000 bytes. Only many episodes show a leak of its name, which takes 71.
@pytest.mark.parametrize(
    ("first", "more", "bytes_each"), [(16, 48, 800), pytest.param(100, 900, 100, marks=pytest.mark.soak)]
)
def test_episodes_grow_neither_the_home_folder_nor_the_driver(site, first, more, bytes_each):
    environment = environment_of(site, write_image(site / "image"))

    async def after(count):
        """Return the files in the home folder, the driver's open files, and the bytes of its objects."""
        waiting = iter(range(count))

        async def work():
            for _ in waiting:
                assert (
                    await play(environment, environment.tasks[0], [call("shell", command=REPAIR), "done"])
                )[0] == 1

        await asyncio.gather(*(work() for _ in range(8)))
        await asyncio.to_thread(environment._runtime.removals.wait)
        gc.collect()
        in_home = len(list((site / "home").rglob("*")))
        return in_home, len(os.listdir("/proc/self/fd")), tracemalloc.get_traced_memory()[0]

    async def both():
        return await after(first), await after(more)

    tracemalloc.start()
    try:
        early, late = closing(environment, both())
    finally:
        tracemalloc.stop()
    print(f"after {first} and {first + more} episodes: {early} and {late}")
    assert late[:2] == early[:2]
    assert late[2] - early[2] < more * bytes_each
