"""The help shows a small product."""

import re
import shlex
from pathlib import Path

import pytest

from executor.cli import main as executor_commands
from executor.cli.main import main as executor_main
from libra.config.reading.locating import shipped_experiments
from libra.system.command_line import _OTHER_COMMANDS, EXPERIMENTAL
from sim.cli.commands import COMMANDS, FIRST_JOB, ONLY_IN_LIBRA
from sim.cli.examples import MAIN_EXAMPLES
from sim.cli.main import main
from tests.support.parsers import commands_of, parser_of

ROOT = Path(__file__).parents[3]
EVERY_COMMAND = [
    *(("sim", each) for each in COMMANDS.values() if each.name not in ONLY_IN_LIBRA),
    *(("executor", each) for each in executor_commands.COMMANDS.values()),
]


def printed_help(capsys, program, *words):
    with pytest.raises(SystemExit) as ended:
        main(words, prog="libra") if program == "sim" else executor_main(words)
    assert ended.value.code == 0
    return capsys.readouterr().out.splitlines()


def listed(lines):
    return [line.split()[0] for line in lines if line.startswith("  ")]


def test_the_help_lists_nine_commands_and_help_all_the_rest(capsys):
    short, whole = printed_help(capsys, "sim", "--help"), printed_help(capsys, "sim", "--help-all")
    assert len(short) <= 30
    assert len(listed(short)) == 9
    assert "executor" in listed(short)
    assert set(listed(whole)) == {*commands_of(parser_of("sim", ["--help"])), "executor", "record"}


def test_the_executors_help_lists_all_of_its_commands(capsys):
    lines = printed_help(capsys, "executor", "--help")
    assert len(lines) <= 25
    assert set(listed(lines)) == set(commands_of(parser_of("executor", ["--help"])))


@pytest.mark.parametrize(("program", "command"), EVERY_COMMAND, ids=lambda each: getattr(each, "name", each))
def test_a_commands_help_begins_with_a_valid_example_and_its_common_flags(capsys, program, command):
    lines = printed_help(capsys, program, command.name, "--help")
    (example,) = [line for line in lines[:8] if line.startswith("example: libra ")]
    words = shlex.split(example)[2 if program == "sim" else 3 :]
    parser = parser_of(program, words)
    parser.parse_args(words)
    assert set(command.common.split()) <= set(listed(lines[:25]))
    visible = {
        each.option_strings[0]
        for each in commands_of(parser)[command.name]._actions
        if each.option_strings and each.dest != "help" and each.help != "==SUPPRESS=="
    }
    assert visible <= {name.rstrip(",") for name in listed(lines)}


@pytest.mark.parametrize(("option", "command"), _OTHER_COMMANDS.items())
def test_a_misplaced_option_is_sent_to_a_command_that_has_it(option, command):
    *program, name = command.split()
    parser = commands_of(parser_of(program[0] if program else "sim", [name]))[name]
    assert option in parser._option_string_actions


def test_help_readme_and_makefile_start_from_the_same_job(capsys):
    for text in ("\n".join(printed_help(capsys, "sim", "--help")), *map(read, ("README.md", "Makefile"))):
        assert re.search(r"(?:libra|-m sim) search (\w+)", text)[1] == FIRST_JOB


def read(name):
    return (ROOT / name).read_text(encoding="utf-8")


def test_the_short_list_of_examples_has_questions_and_the_users_own_jobs(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("experiments").mkdir()
    Path("experiments/mine.yaml").write_text("name: mine\n")
    assert main(["list", "experiments"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert listed(lines) == [*MAIN_EXAMPLES, "mine", "--all"]
    assert len(MAIN_EXAMPLES) <= 8
    assert all("?" in line for line in lines[: len(MAIN_EXAMPLES)])
    assert MAIN_EXAMPLES.keys() <= shipped_experiments().keys()


@pytest.mark.parametrize("name", [name for feature in EXPERIMENTAL for name in feature.names])
def test_an_experimental_command_or_policy_is_marked_where_it_is_listed(capsys, name):
    assert main(["list", "policies"]) == 0
    lines = capsys.readouterr().out.replace("method: ", "").splitlines()
    lines += [*printed_help(capsys, "sim", "--help-all"), *printed_help(capsys, "executor", "--help")]
    (line,) = [each for each in lines if each.split()[:1] == [name]]
    assert line.endswith("(experimental)")


def test_the_status_page_names_the_run_that_would_promote_each_feature():
    status = read("docs/reference/status.md")
    assert all(feature.promoting_run[1:] in status for feature in EXPERIMENTAL)
