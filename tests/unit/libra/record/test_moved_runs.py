"""A run is still read if a sweep moves its folder at the worst moment."""

import pytest

import sim
from libra.record.reader import Run
from tests.system.tiny import write_experiment


@pytest.mark.parametrize("part", ["summary", "host", "turns"])
def test_a_folder_moves_between_the_look_up_of_a_file_and_its_read(tmp_path, monkeypatch, part):
    first, second = tmp_path / "cells", tmp_path / "earlier"
    sim.run(write_experiment(tmp_path), out=first)
    expected = repr(getattr(Run.open(first), part))
    run = Run.open(first)
    run.may_move_to(lambda: [first, second])
    look_up, moves = run._file, [(first, second), (second, first)]

    def look_up_and_move(name):
        path = look_up(name)
        if moves:
            source, target = moves.pop(0)
            source.rename(target)
        return path

    monkeypatch.setattr(run, "_file", look_up_and_move)
    assert repr(getattr(run, part)) == expected
    assert moves == []
