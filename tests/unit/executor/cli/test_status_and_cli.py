"""What a person sees of a real run: the status line, and the last words of the command."""

import io
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from executor.backend.trainer import StepLog
from executor.cli import running
from executor.runtime.lifecycle import Outcome
from executor.runtime.status import Status
from executor.runtime.supervisor import ending_of
from libra.core import events as ev
from libra.core.actions import Step
from libra.core.errors import PolicyError, UserError
from libra.core.ids import EndReason, Place
from libra.core.invariants import InvariantViolation
from tests.support import fake_run


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def view():
    replica = SimpleNamespace(replica_id=0, num_turns=3, status="ready", wanted=True)
    lost = SimpleNamespace(replica_id=1, num_turns=0, status="lost", wanted=True)
    of_an_older_plan = SimpleNamespace(replica_id=2, num_turns=0, status="stopped", wanted=False)
    return SimpleNamespace(
        trainer=SimpleNamespace(version=4, colocated=False),
        count=lambda place: {Place.READY: 2, Place.IN_TOOL: 1}[place],
        complete_groups={1: 1},
        replicas={0: replica, 1: lost, 2: of_an_older_plan},
    )


def turn(now_s, tokens):
    event = ev.TurnFinished(0, 0, 0, 0, 5, tokens, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, "end", "")
    return Step(0, now_s, event, 0, ())


LOG = StepLog(4, [1], 0.25, 0.1, 8, 2, 10.0, 12.5, 0.5, 4.0, {})
LINE = "   20.0 s | step 4/30 | reward 0.250 | 5 min left | 30 tokens/s | queue 2, tools 1, complete groups 1"
FIGURES = {"num_tokens": 9, "kl": 0.00123, "entropy": 0.6946, "grad_norm": 3.871, "clip_fraction": 0.015}


def step_lines(*rows, total=30, out=None, **options):
    out = out or io.StringIO()
    status = Status(view(), total, out, **options)
    for row in rows:
        log = replace(LOG, **{key: value for key, value in row.items() if key not in ("lr", "logged")})
        status.on_train_step(log, asdict(log) | row)
    return out.getvalue().splitlines()


@pytest.mark.parametrize("out", [io.StringIO, Terminal])
def test_a_step_leaves_a_line_on_learning(out):
    row = {"figures": FIGURES, "reward_parts": {"format": 0.9, "right\n": 0.2}, "truncated_fraction": 0.0625}
    assert step_lines(row | {"lr": 2e-5, "logged": {"judged": 0.5}}, out=out()) == [
        "   12.5 s | step 4/30 | reward 0.250 (format 0.9, right  0.2) | KL 0.00123 | entropy 0.695 | "
        "grad norm 3.87 | clipped 1.5% | length 4.0 | truncated 6% | 5 min left | 12 s/step | staleness 0.5 | "
        "lr 2e-05 | judged 0.5"
    ]


def test_a_step_shows_only_what_was_measured():
    at_the_start = {"figures": FIGURES | {"kl": 0.0}}
    assert "KL" not in step_lines(at_the_start)[0]
    assert "| KL 0 |" in step_lines(at_the_start, has_reference=True)[0]
    assert "reward 0.250 | no update | length" in step_lines({"figures": dict.fromkeys(FIGURES, 0)})[0]


def test_the_time_left_follows_the_steps_of_this_attempt_without_the_first():
    ends = ((101, 900.0), (102, 960.0), (103, 1020.0), (200, 1080.0))
    lines = step_lines(*({"version": version, "finished_s": end_s} for version, end_s in ends), total=200)
    assert [line.split(" | ")[-3] for line in lines] == [
        *("24 h 45 min left", "1 h 38 min left", "1 h 37 min left"),
        "truncated 0%",
    ]


def test_a_step_whose_answers_are_all_cut_off_warns_at_growing_intervals():
    rows = [{"version": 1 + i, "truncated_fraction": 1.0 if i else 0.99} for i in range(12)]
    warned = [line.partition(";")[0] for line in step_lines(*rows) if "max_new_tokens" in line]
    assert warned == [
        "warning: every answer of step 2 was cut off",
        "warning: every answer of step 11 was cut off (10 such steps so far)",
    ]
    assert len(step_lines(*rows, has_fixed_lengths=True)) == len(rows)


def test_the_rewritten_line_fits_the_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "40")
    Status(view(), 30, out := Terminal()).on_step(turn(1.0, 1))
    assert len(out.getvalue().removeprefix("\r")) == 39


def test_elsewhere_there_is_a_line_a_step():
    out = io.StringIO()
    status = Status(view(), 30, out)
    for now_s, tokens in ((1.0, 999), (11.0, 100), (19.0, 200)):
        status.on_step(turn(now_s, tokens))
    assert out.getvalue() == ""
    status.on_train_step(LOG, asdict(LOG))
    assert out.getvalue().startswith("   12.5 s | step 4/30")
    assert status.line(20.0) == f"{LINE} | engines 0:3 1:0(lost)"
    status.say("a word")
    status.close()
    assert out.getvalue().endswith("a word\n")


def test_on_a_terminal_one_line_is_rewritten_at_most_once_a_second():
    out = Terminal()
    status = Status(view(), 30, out)
    for now_s in (0.0, 0.5, 0.9, 1.0):
        status.on_step(turn(now_s, 1))
    assert out.getvalue().count("\r") == 2
    assert "\n" not in out.getvalue()
    status.say("a word")
    assert out.getvalue().endswith("\ra word\n")


@pytest.mark.parametrize(
    ("reason", "error", "code", "text"),
    [
        (EndReason.STEPS_DONE, None, 0, "steps_done; record in attempt"),
        (EndReason.COMPLETED, None, 0, "completed"),
        (EndReason.COMPLETED, UserError("no train step was made"), 1, "error: no train step was made"),
        (EndReason.FAILED, UserError("the trainer died"), 1, "error: the trainer died"),
        (EndReason.FAILED, PolicyError("policy x failed"), 1, "error: policy x failed"),
        (
            EndReason.FAILED,
            InvariantViolation(4, "no such version"),
            1,
            "error: invariant I4: no such version",
        ),
        (EndReason.INTERRUPTED, None, 130, "the same command resumes from the newest checkpoint"),
        (EndReason.STALLED, None, 1, "nothing is in flight and no policy schedules the remaining work"),
        (EndReason.TIME_LIMIT, None, 75, "cut off at executor.max_run_s"),
    ],
)
def test_the_last_words_and_the_exit_status(capsys, reason, error, code, text):
    outcome = Outcome(reason, {"makespan_s": 2.0}, "attempt", error)
    assert ending_of(outcome).status == code
    running._tell(ending_of(outcome), "", Path())
    out, err = capsys.readouterr()
    assert out.split() == ["makespan_s", "2"]
    assert text in err


def test_a_defect_of_the_program_shows_its_traceback(capsys):
    outcome = Outcome(EndReason.FAILED, {}, "attempt", ValueError("a defect"))
    with pytest.raises(ValueError, match="a defect"):
        ending_of(outcome)


def test_a_colocated_run_shows_the_rate_of_its_whole_cycle():
    colocated, out = view(), io.StringIO()
    colocated.trainer.colocated = True
    status = Status(colocated, 30, out)
    status.on_step(turn(1.0, 1000))
    status.on_train_step(LOG, asdict(LOG))
    assert "| 80 tokens/s |" in status.line(12.5)


@pytest.mark.parametrize(("kind", "warns"), [("arithmetic", True), ("cipher", False)])
def test_a_run_warns_of_cut_off_answers_unless_its_task_fixes_their_length(tmp_path, capsys, kind, warns):
    sets = ("total_steps=1", "executor.sampling.max_new_tokens=1", "executor.trainer.grpo.kl_coef=0.1")
    run = fake_run.run_fake(tmp_path, given=fake_run.plan_with(tmp_path, {"kind": kind}, *sets))
    printed = capsys.readouterr().err
    assert run.steps[0]["truncated_fraction"] == 1
    assert ("every answer of step 1 was cut off" in printed) == warns
    assert ("| KL 0 |" in printed, "engines 0:" in printed) == (True, False)
