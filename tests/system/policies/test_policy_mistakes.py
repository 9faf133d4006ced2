"""A mistake in a policy gets one line with the user's own file and line, which is also all that IPython shows."""

import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import pytest

import sim
from libra.api import Admission
from libra.core.errors import PolicyError, ResultWarning, UserError
from libra.core.invariants import InvariantViolation
from libra.job.sources.arguments import _points
from libra.methods.overlap import OverlapTraining
from sim.cli.main import main
from tests.system.tiny import EXPERIMENT

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

JOB = EXPERIMENT | {
    "workload": {"kind": "preset", "preset": "single_turn", "num_prompts": 8, "length_scale": 0.02}
}
HEAD = """from dataclasses import dataclass
from libra.api import *

@dataclass(frozen=True)
class Config:
    k: int = 1

"""
ROUTER = """class Mine:
    def __init__(self, config: Config, rng):
        self.placement = Placement(self.choose)
    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)
    def choose(self, trajectory, view):
        return view.least_turns() and (view.least_turns()[0], "fewest")
"""
CHOICE = 'view.least_turns() and (view.least_turns()[0], "fewest")'
ANSWER = "return self.placement.on_event(event, view)"


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(source, role="policy"):
        Path("mine.py").write_text(HEAD + source)
        return sim.run(JOB, **{role: "mine.py:Mine"})

    return run


def said(run, source, role="policy"):
    """Return the error's line, and the line of the source that it names."""
    with pytest.raises((UserError, PolicyError, InvariantViolation)) as caught:
        run(source, role)
    line = caught.value._render_traceback_()[-1]
    assert "\n" not in line
    assert "/libra/" not in line.replace(str(Path.cwd()), "")
    (number,) = re.findall(r"mine\.py:(\d+)", line)
    return line, (HEAD + source).splitlines()[int(number) - 1]


@pytest.mark.parametrize(
    ("right", "wrong", "message", "place"),
    [
        (
            CHOICE,
            "0",
            "choose() returned 0, but it must return the id of a replica and a reason",
            "def choose",
        ),
        (CHOICE, '"x", 0', "choose() returned ('x', 0), but", "def choose"),
        (CHOICE, '99, "x"', "names an unknown replica", "def choose"),
        (CHOICE, "None", "choose(), which returned None for the waiting turns", "def choose"),
        (CHOICE, "min(view.replicas, key=lambda each: each.num_turns)", "loop over their .values()", "min("),
        (CHOICE, "view.replicas[0].queue_length", "num_turns", "queue_length"),
        (CHOICE, "view.groups[0].columns['level']", "prompt_columns", "level"),
        (CHOICE, "setattr(trajectory, 'visits', 1)", "keep your own state on self", "setattr"),
        ("on_event(event, view)", "on_event(view, event)", "placement.on_event(event, view)", "def on_event"),
        (ANSWER, ANSWER.replace("return", "yield"), "with `yield from`", "def on_event"),
        (CHOICE, "view.least_turn()", "did you mean least_turns?", "least_turn()"),
        (ANSWER, "yield SetTimer('a', None, '')", "its at_s must be a number", "yield"),
        (ANSWER, "yield SetTimer('a', now - 1, '')", "set the timer for `now` or later", "yield"),
        (ANSWER, "return None", "on_event must return an iterable", "def on_event"),
        ("now, event, view", "event, view", "on_event must take (self, now, event, view)", "def on_event"),
        ("self, trajectory, view", "trajectory, view", "a method also needs self", "Placement("),
        ("(self.choose)", "(self.choose, 4096)", "did you mean max_tokens=4096", "Placement("),
        ("(self.choose)", "(self.choose, max_tokens=0.5)", "max_tokens is 0.5", "Placement("),
        ("(self.choose)", "(self.choose, lambda each: 0.5)", "a rank must be a whole number", "Placement("),
        ("config: Config", "config", "annotate config with a class", "def __init__"),
        ("Config, rng", "Config", "__init__ must take (self, config, rng)", "def __init__"),
        ("self.placement = Placement(self.choose)", "config.k = 2", "cannot assign to field", "config.k"),
    ],
)
def test_a_mistake_in_a_router(run, right, wrong, message, place):
    line, named = said(run, ROUTER.replace(right, wrong))
    assert message in line
    assert place in named


@pytest.mark.parametrize(
    ("role", "method", "message"),
    [
        ("admission", "order(self, view, n): return list(view.backlog)", "order() returned 0 as an item"),
        ("admission", "order(self, view): return []", "order must take (self, view, num_groups)"),
        ("admission", "order(self, view, n): return []", "must return StartTrajectory"),
        ("admission", "__init__(self, config: AdmissionConfig, rng): pass", "call super().__init__"),
        (
            "training",
            "choose_batch(self, view): return list(view.complete_groups)",
            "choose_batch() returned [",
        ),
        ("training", "choose_batch(self, view): pass", "must return StartTrainStep"),
        ("training", "load_weights(self, view): pass", "load_weights returned None"),
        ("admission", "on_event(self, now, event, view): return ()", "must return FetchPrompts"),
    ],
)
def test_a_mistake_in_a_subclass(run, role, method, message):
    base = "Admission" if role == "admission" else "TrainLoop"
    line, named = said(run, f"class Mine({base}):\n    def {method}\n", role)
    assert message in line
    assert method in named


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("pass", "Mine.__init__ must call super().__init__(config, rng)"),
        ("super().__init__(config, rng)", "let it extend AdmissionConfig"),
    ],
)
def test_a_subclass_that_is_not_set_up_is_named_at_its_constructor(run, body, message):
    source = f"class Mine(Admission):\n    def __init__(self, config: Config, rng): {body}\n"
    line, named = said(run, source + "    def order(self, view, n): return []\n", "admission")
    assert message in line
    assert "__init__" in named


LISTENS = """class Mine(Admission):
    def on_event(self, now, event, view):
        self.heard = isinstance(event, TurnFinished)
        return super().on_event(now, event, view)
"""


def test_waiting_for_an_ignored_event_is_refused(run):
    with pytest.raises(UserError, match=r"Mine.on_event .*mine.py:9. looks for TurnFinished.* ignores = "):
        run(LISTENS, "admission")
    assert "looks for" not in str(run(LISTENS + "    ignores = frozenset()\n", "admission").warnings)


def test_small_batches_are_put_down_to_the_users_choice(run):
    source = (
        "class Mine(TrainLoop):\n    def choose_batch(self, view): return super().choose_batch(view)[:1]\n"
    )
    with pytest.warns(ResultWarning, match=r"not on batch_size.* because choose_batch .*mine.py:9. chose so"):
        run(source, "training")


def test_mistakes_that_raise_nothing_are_reported(run):
    with pytest.raises(UserError, match=r"Mine.select_batch .*mine.py:9. is never called.* choose_batch"):
        run("class Mine(TrainLoop):\n    def select_batch(self, view): return []\n", "training")
    with pytest.warns(ResultWarning, match="drew from the global random generator"):
        run("import random\n" + ROUTER.replace("view.least_turns()[0]", "random.randrange(2)"))


@dataclass(frozen=True)
class Chunked:
    chunk: int = 1


class HasChunk(Admission):
    def __init__(self, config: Chunked, rng):
        pass


def test_a_policys_setting_among_the_experiments_is_named():
    with pytest.raises(UserError, match=r"chunk: is a setting of the policy.*\(HasChunk, \{'chunk': 8\}\)"):
        sim.run(JOB, admission=HasChunk, set={"chunk": 8})


@pytest.mark.parametrize("given", [{"chunk": 8}, {"sweep.axes.chunk": [8, 9]}])
def test_a_setting_of_one_arm_is_not_taken_for_the_whole_sweeps(given):
    with pytest.raises(UserError, match=r"chunk: is a setting of HasChunk.*\(HasChunk, \{'chunk': VALUE"):
        sim.sweep(JOB, admissions=[None, HasChunk], set=given)


def test_a_misspelt_keyword_is_named_with_the_right_one():
    with pytest.raises(TypeError, match=r"training=: sweep.. has no such argument; did you mean trainings="):
        sim.sweep(JOB, training=None)


@pytest.mark.parametrize(
    "answer", ["True", "view.complete_groups", "next(iter(view.complete_groups.values()), [])"]
)
def test_whatever_choose_batch_returns_instead_of_groups_is_named(run, answer):
    source = f"class Mine(TrainLoop):\n    def choose_batch(self, view): return {answer}\n"
    with pytest.raises(PolicyError, match=r"choose_batch.. returned .* must return a list .*mine.py:9"):
        run(source, "training")


@pytest.mark.parametrize(
    ("call", "line"),
    [
        (lambda: sim.sweep(JOB, admissions=[HasChunk, {"chunk": 8}]), r"write \(HasChunk, \{'chunk': 8\}\)"),
        (lambda: sim.sweep(JOB, admissions=[(HasChunk, {"chunk": [8, 9]})]), "give each an arm of its own"),
        (lambda: sim.run(JOB, ["round_robin", "cmlfq"]), "sim.sweep compares several"),
        (lambda: sim.benchmark("quickstart", HasChunk), "give a job as experiment="),
        (lambda: sim.sweep(JOB, "round_robin", "cmlfq"), "put all policies in one list"),
        (lambda: sim.run(JOB, "mine.py"), "write it as mine.py:Class"),
        (
            lambda: sim.sweep(JOB, set={"sweep.axes.router": ["cmlfq"]}),
            "write heterogeneous_rollout.scheduling",
        ),
        (
            lambda: sim.sweep(JOB, ["round_robin"], seeds=1).differences("throughput"),
            "did you mean .*output_tokens_per_s",
        ),
        (lambda: sim.run(JOB, f"{__file__}:HasChunks"), "it defines Chunked, HasChunk"),
        (lambda: sim.sweep(JOB, ["round_robin"], seeds=1).plot_gpu_time("a.png"), r"\.savefig\('a.png'\)"),
    ],
)
def test_arguments_in_the_wrong_shape_are_named_with_the_right_one(call, line):
    with pytest.raises(UserError, match=line):
        call()


def test_settings_of_the_default_policy_may_follow_a_class_that_has_them_too():
    assert len(_points("training", [OverlapTraining, {"dynamic_sampling": True}])) == 2


def test_a_runs_table_is_found_from_its_sweep():
    result = sim.sweep(JOB, ["round_robin"], seeds=1)
    with pytest.raises(AttributeError, match=r"use .run\(ARM, SEED\).trajectories"):
        _ = result.trajectories
    assert len(result.run("round_robin", result.file.seeds[0]).trajectories)


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["mine.py"], "--policy=mine.py:Class"),
        (["table.csv"], "as in `workload: table.csv`"),
        (["quickstart", "--set", "seed", "1"], "key.path=value"),
    ],
)
def test_a_command_in_the_wrong_shape(tmp_path, monkeypatch, capsys, words, line):
    monkeypatch.chdir(tmp_path)
    Path("table.csv").write_text("prompt_tokens,output_tokens\n1,2\n")
    Path("mine.py").write_text(HEAD + ROUTER)
    assert main(["run", *words]) == 2
    assert line in capsys.readouterr().err


def test_a_reason_that_is_no_text_becomes_text(run):
    result = run(ROUTER.replace(CHOICE, "view.least_turns()"))
    assert set(result.decisions.query("policy == 'Mine'").reason) == {"N"}


def test_ipython_shows_the_users_frames_and_none_of_libras(run):
    from IPython.core.interactiveshell import InteractiveShell

    shown = []
    # Creating a shell would replace `__main__` and the hooks of this process.
    shell = Mock(_showtraceback=lambda kind, error, lines: shown.append("\n".join(lines)), call_pdb=False)
    for call in (lambda: sim.run("tutoral"), lambda: run(ROUTER.replace(CHOICE, "1 / 0"))):
        try:
            call()
        except (UserError, PolicyError):
            shell._get_exc_info.return_value = sys.exc_info()
            InteractiveShell.showtraceback(shell)
    assert re.fullmatch("UserError: .*tutorial.*", shown[0])
    assert re.findall(r'File ".*/(.*)", line \d+, in (\w+)', shown[1]) == [
        ("mine.py", "on_event"),
        ("mine.py", "choose"),
    ]


def test_a_script_shows_the_users_frames_and_none_of_libras(tmp_path):
    script = tmp_path / "mine.py"
    script.write_text(HEAD + ROUTER.replace(CHOICE, "1 / 0") + f"import sim\nsim.run({JOB!r}, Mine)\n")
    done = subprocess.run([sys.executable, script], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 1
    assert re.findall(r'File ".*/(.*)", line \d+, in (.*)', done.stderr) == [
        ("mine.py", "<module>"),
        ("mine.py", "on_event"),
        ("mine.py", "choose"),
    ]
    assert re.match(r"PolicyError: .*division by zero .*mine.py:14", done.stderr.splitlines()[-1])


@pytest.mark.parametrize(
    ("options", "first", "call"),
    [
        (["-X", "dev"], "", "load_class('?')"),
        ([], "sys.excepthook = traceback.print_exception", "load_class('?')"),
        ([], "", "UserError.worded(None)"),
    ],
    ids=["development mode", "a hook of the user's", "an error that Libra has not explained"],
)
def test_a_script_can_still_get_all_frames(options, first, call):
    imports = "from libra.core.errors import UserError\nfrom libra.usercode.classes import load_class"
    code = f"import sys, traceback\n{first}\n{imports}\n{call}"
    done = subprocess.run([sys.executable, *options, "-c", code], capture_output=True, text=True)
    assert re.search(r'File ".*/libra/', done.stderr)
