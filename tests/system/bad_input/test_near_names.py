"""An unknown name gets the nearest three, and a verb of the executor gets its command."""

import pytest

from executor.cli.main import _parser as executor_parser
from sim.cli.main import _parser, main


def said_of(capsys, *words):
    with pytest.raises(SystemExit) as ended:
        main(words)
    assert ended.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    return line


def verbs_of(parser):
    return set(parser._subparsers._group_actions[0].choices)


def test_each_verb_that_only_the_executor_has_points_to_it(capsys):
    only_real = verbs_of(executor_parser()) - verbs_of(_parser("", "libra"))
    assert "submit" in only_real
    for verb in only_real:
        assert said_of(capsys, verb, "job.yaml").endswith(f"Did you mean 'libra executor {verb}'?")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("serach", "error: unknown command 'serach'. Did you mean 'search'?"),
        ("zzz", "error: unknown command 'zzz'. `python -m sim --help-all` lists the commands."),
        ("search job.yaml --seesd=3", "error: unknown option '--seesd'. Did you mean '--seeds'?"),
        ("run job.yaml --record ful", "error: unknown --record value 'ful'. Did you mean 'full'?"),
        ("run", "error: the following arguments are required: experiment; see `python -m sim run --help`"),
    ],
)
def test_a_usage_error_takes_one_line(capsys, words, expected):
    assert said_of(capsys, *words.split()) == expected


def test_a_model_gets_three_names_and_not_the_catalogue(refused):
    said = refused("check", "tutorial", "--set", "model_arch_config=Qwen3-30B")
    names = said.partition(" are ")[2].partition(" (")[0].replace(" and ", ", ").split(", ")
    assert (names[0], len(names)) == ("Qwen3-30B-A3B", 3)
