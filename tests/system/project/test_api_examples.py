"""The main calls describe every argument, and the examples in their docstrings run."""

import doctest
import inspect
import re
import sys

import pytest

import executor
import sim
from libra import api as libra_api

SIMULATED = [
    *(sim.run, sim.sweep, sim.search, sim.compare, sim.check, sim.check_policy),
    *(libra_api.Placement, libra_api.Admission, libra_api.TrainLoop),
]


def name_of(call):
    return f"{call.__module__}.{call.__name__}"


@pytest.mark.parametrize("call", [*SIMULATED, executor.run], ids=name_of)
def test_every_argument_is_described(call):
    arguments = inspect.getdoc(call).partition("Args:\n")[2].partition("\n\n")[0]
    assert re.findall(r"^    (\w+):", arguments, re.MULTILINE) == list(inspect.signature(call).parameters)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    "call", [*SIMULATED, pytest.param(executor.run, marks=pytest.mark.real)], ids=name_of
)
def test_the_example_runs(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "__main__", type(sys)("__main__"))
    # The examples leave out a real run's log, whose times and figures vary.
    monkeypatch.setattr("executor.api.train._say", lambda line: print(line, file=sys.stderr))
    example = doctest.DocTestParser().get_doctest(inspect.getdoc(call), {}, call.__name__, None, None)
    example.globs = vars(sys.modules["__main__"])  # Libra finds a policy class through its module.
    result = doctest.DocTestRunner(optionflags=doctest.ELLIPSIS).run(example)
    assert (result.failed, result.attempted > 1) == (0, True)
