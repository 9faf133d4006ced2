"""What the last release's user docs show still exists, or its break is intended and has an upgrade step."""

import json
import re

import pytest

from tests.support.documented import RECORD, REFERENCE, breaks, changed_parameters

INTENDED = RECORD.with_name("intended_breaks.txt").read_text("utf-8").splitlines()


def test_every_break_of_a_documented_name_is_intended():
    found = [line for line in breaks(json.loads(RECORD.read_bytes())) if line not in INTENDED]
    assert found == [], "keep these, or list them in intended_breaks.txt and give their upgrade steps"


@pytest.mark.parametrize("line", INTENDED)
def test_an_intended_break_has_an_upgrade_step(line):
    newest = (REFERENCE / "upgrading.md").read_text("utf-8").split("\n## From ")[1]
    steps = "\n".join(row for row in newest.splitlines() if row.startswith("| "))
    pattern = r"(.+?) (?:is gone|moved a positional parameter|(?:lost|now requires) (.+))"
    subject, parameters = re.fullmatch(pattern, line).groups("")
    for name in (re.split(r"[ .]", subject)[-1], *re.findall(r"\w+", parameters)):
        assert re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", steps), name


def test_each_kind_of_break_is_found():
    released = {
        "python": {"sim.walk": "", "sim.run": "pace=", "executor.engines.vllm_plugins.kv_connector.Plug": ""},
        "commands": ["sim run", "sim run --out", "sim run --pace"],
        "keys": ["batch_size", "cost.pace", "fleet: fleet.num_nodes"],
        "variables": ["MODEL_PATH", "LIBRA_PACE"],
        "programs": ["python -m sim", "python -m sim.walk"],
        "experiments": ["quickstart", "slow_start"],
    }
    assert list(breaks(released)) == [
        "sim.walk is gone",
        "sim.run lost pace",
        "executor.engines.vllm_plugins.kv_connector.Plug is gone",
        "sim run --pace is gone",
        "cost.pace is gone",
        "LIBRA_PACE is gone",
        "python -m sim.walk is gone",
        "slow_start is gone",
    ]


@pytest.mark.parametrize(
    ("now", "change"),
    [
        ("a= b= d= *e= *c=", ""),
        ("a b= c=", ""),
        ("a", "lost b, c"),
        ("a b *c= *d", "now requires b, d"),
        ("a d= b= *c=", "moved a positional parameter"),
        ("a *b= *c=", "moved a positional parameter"),
    ],
)
def test_parameters_may_only_be_extended(now, change):
    assert changed_parameters("a b= *c=", now) == change
