"""A result is printed before its hint is simulated, and no later command simulates that hint again."""

import pytest
import simpy

from sim.cli.main import main
from tests.system.tiny import write_experiment


@pytest.fixture
def simulations(tmp_path, monkeypatch, capsys):
    """Runs a command, and returns what it had printed when each of its simulations began."""
    monkeypatch.chdir(tmp_path)
    write_experiment(tmp_path, {"max_head_offpolicyness": 0, "max_concurrent_rollouts": 2})
    begin, printed = simpy.Environment.__init__, []

    def counted(*args, **options):
        printed.append(capsys.readouterr().out)
        begin(*args, **options)

    def call(*arguments):
        printed.clear()
        assert main(list(arguments)) == 0
        return list(printed)

    monkeypatch.setattr(simpy.Environment, "__init__", counted)
    return call


def test_a_run_prints_its_result_first_and_simulates_only_the_change(simulations):
    before_run, before_hint = simulations("run", "tiny.yaml", "--out", "run")
    assert (before_run, before_hint.startswith("2 train steps take")) == ("", True)


@pytest.mark.parametrize("damage", [None, "[1", '{"a": 1}', "[]"])
def test_a_report_has_the_run_s_hint_without_simulating_it_again(simulations, tmp_path, capsys, damage):
    simulations("run", "tiny.yaml", "--out", "run")
    hint = capsys.readouterr().out.split("; try ")[1].strip()
    if damage:
        (tmp_path / "run/.libra-hints.json").write_text(damage)
    assert len(simulations("report", "run")) == bool(damage)
    assert "instead of" in hint
    assert hint in (tmp_path / "run/report.html").read_text()


def test_a_finished_sweep_simulates_nothing(simulations):
    sweep = "sweep tiny.yaml --policy least_connections --policy round_robin --seeds 2 --jobs 1 --out sweep"
    assert len(simulations(*sweep.split())) > 4
    assert simulations(*sweep.split()) == []
