"""Shrinks the search of `advise` for tests of something else, and runs the scripts that it writes."""

import shutil
import subprocess
from math import inf

STUBS = (
    'ray() { printf "%s\\0" "$@"; }; python3() { ray "$@"; }; seq() { echo "$1"; }; export -f ray python3 seq'
)
ENVIRONMENTS = ({"HOME": "/a"}, {"HOME": "/b c", "DATA": "/mine.jsonl", "MODEL": "/m", "MORE": "--seed 5"})


def settings_passed(script, original, environment):
    """Run a script in place of `original`, with stubs as its only programs, and return each flag with its values."""
    dirname = 'dirname() { echo "${2%/*}"; }'
    text = script.read_text().replace("${BASH_SOURCE[0]}", str(original))
    command = [shutil.which("bash"), "-c", f"{STUBS}; {dirname}\n{text}"]
    done = subprocess.run(
        command, cwd=original.parent, env=environment | {"PATH": "/none"}, capture_output=True
    )
    settings = []
    for word in done.stdout.decode().split("\0")[:-1]:
        if (
            word.startswith("-")
            or "=" in word
            or word.endswith(".py")
            or word.startswith("verl.")
            or not settings
        ):
            settings.append(word)
        else:
            settings[-1] += f" {word}"
    return settings


def assert_only_changes(original, advised, changes):
    """Check with bash that `advised` passes the arguments of `original`, apart from the listed changes."""

    def key(setting):
        word = setting.split()[0]
        return (
            "run" if word.endswith(".py") or word.startswith("verl.") else word.partition("=")[0].lstrip("+")
        )

    listed = {key(change.removeprefix("remove ")) for change in changes}
    for environment in ENVIRONMENTS:
        before, after = (settings_passed(each, original, environment) for each in (original, advised))
        assert len(before) > 5
        assert [each for each in before if key(each) not in listed] == [
            each for each in after if key(each) not in listed
        ]
        last = {key(each): each for each in after}
        for change in changes:
            wanted = None if change.startswith("remove ") else change.removeprefix("run ")
            assert last.get(key(change.removeprefix("remove "))) == wanted


def shrink_search(monkeypatch, budget_turns=None, *, other_sizes=(), is_rough=False, with_executor=True):
    """Search only the job's own number of GPUs, and `other_sizes` times as many. None keeps a default.

    With `is_rough`, an estimate stops after its fewest steps.
    """
    monkeypatch.setattr("sim.advice.advising._OTHER_SIZES", other_sizes)
    if budget_turns is not None:
        monkeypatch.setattr("sim.advice.advising._BUDGET_TURNS", budget_turns)
    if is_rough:
        monkeypatch.setattr("sim.runner.estimating._NARROW", inf)
        monkeypatch.setattr("sim.runner.estimating._FEWEST_GROUPS", 1)
    if not with_executor:
        monkeypatch.setattr("sim.advice.preparing._add_executor", lambda *args, **keywords: None)
