"""The name of an experiment's file may be written as other systems write it."""

from sim.cli.main import main
from tests.system.tiny import write_experiment


def test_an_experiment_with_its_suffix_in_capitals_is_checked_as_one(tmp_path, capsys):
    file = write_experiment(tmp_path).rename(tmp_path / "JOB.YAML")
    assert main(["check", str(file)]) == 0
    assert "batch_size" in capsys.readouterr().out
