"""The sandbox on a node with many cores, and what a program returns if it is stopped."""

import asyncio
import shutil
import subprocess
import sys

import pytest

from executor.tasks.tools.python_tool import run_python
from executor.tasks.tools.sandbox import Sandbox
from libra.config.tasks.parts import SandboxConfig
from libra.core.ids import ToolStatus
from tests.support.scripted import in_turns, repair_task, train

MANY_CORES = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sched.h>
#include <string.h>
#include <unistd.h>
long sysconf(int name) {
    if (name == _SC_NPROCESSORS_ONLN || name == _SC_NPROCESSORS_CONF) return 256;
    return ((long (*)(int))dlsym(RTLD_NEXT, "sysconf"))(name);
}
int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    memset(set, 0, size);
    memset(set, 0xff, size < 32 ? size : 32);
    return 0;
}
"""
NUMERICAL = """
import os, {}
print(os.cpu_count(), (numpy.ones((300, 300)) @ numpy.ones((300, 300)))[0, 0])
"""
SLEEPER = "import time; print('found', 6 * 7, end=''); time.sleep(99)"


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
@pytest.mark.parametrize("modules", ["numpy", "numpy, scipy.optimize, sympy"])
def test_numerical_libraries_start_with_256_cores_in_view(tmp_path, modules):
    library = tmp_path / "cores.so"
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library, "-ldl"], input=MANY_CORES.encode(), check=True
    )
    argv = ("env", f"LD_PRELOAD={library}", sys.executable, "-I", "-B", "-c", NUMERICAL.format(modules))
    result = asyncio.run(Sandbox(SandboxConfig(time_limit_s=120)).run(argv, folder=tmp_path))
    assert result.payload == "256 300.0\n"


def test_a_stopped_program_returns_what_it_has_printed():
    result = asyncio.run(run_python(Sandbox(SandboxConfig(time_limit_s=3)), SLEEPER))
    assert (result.status, result.payload) == (ToolStatus.TIMEOUT, "found 42\n[timed out after 3 s]")


def test_so_does_a_command_and_the_prints_of_hidden_tests_cost_no_reward(tmp_path):
    repair = "printf 'def f():\\n    print(1)\\n    return 2\\n' > m.py"
    script = in_turns(f'<shell>{repair}; python3 -c "{SLEEPER}"</shell>', "<submit></submit>")
    run = train(tmp_path, repair_task(tmp_path, sandbox={"time_limit_s": 3}), script)
    tokens = run.trainer.batches[1].samples[0].tokens
    assert b"found 42\n[timed out" in bytes(int(each) for each in tokens if each < 256)
    assert run.steps[0]["reward_mean"] == 1
