"""The help pages and usage errors that the simulator's and the executor's command lines share.

The help, the manual's navigation and the status page mark the same features as experimental. The mark means that a
feature is not yet proven. Its documented interface still stays compatible.
"""

import argparse
import difflib
import sys
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, NoReturn

_WIDTH: Final = 100
_HELP_COLUMN: Final = 26
_OTHER_COMMANDS: Final = {
    "--policy": "sweep",
    "--seeds": "sweep",
    "--plan-only": "executor check",
    "--dry-run": "executor submit",
}
"""For options that users often give to the wrong command, the command that they probably want."""


class Command(NamedTuple):
    """A command, as the help presents it.

    Attributes:
        example: The arguments of one typical call.
        common: The options that the command's help shows first, separated by spaces. If it is empty, the options
            keep their declared order.
        is_main: Whether `--help` lists the command. `--help-all` lists every command.
    """

    name: str
    summary: str
    example: str
    common: str = ""
    is_main: bool = False


def command_list(groups: Mapping[str, Sequence[Command]], *, show_all: bool) -> str:
    """Return the commands with their summaries, under the titles of their groups."""
    shown = {title: [each for each in group if show_all or each.is_main] for title, group in groups.items()}
    width = max(len(command.name) for group in shown.values() for command in group)
    lines: list[str] = []
    for title, group in shown.items():
        if group:
            lines.append(title)
            lines += [f"  {each.name:{width}}  {marked(each.name, each.summary)}" for each in group]
    return "\n".join(lines)


def unknown(what: str, given: str, known: Iterable[str], otherwise: str) -> str:
    """Return the error for an unknown command or option, suggesting a similar name or adding `otherwise`."""
    close = difflib.get_close_matches(given, list(known), n=1, cutoff=0.7)
    return f"unknown {what} {given[:40]!r}. {f'Did you mean {close[0]!r}?' if close else otherwise}"


class Parser(argparse.ArgumentParser):
    """An argument parser whose help begins with an example, and whose errors take one line.

    Attributes:
        command: The command that this parser handles.
        page: A complete help page, for a parser that only chooses among commands.
    """

    command: Command | None = None
    page = ""

    def error(self, message: str) -> NoReturn:
        """Print a usage error on one line, and exit with status 2."""
        self.exit(2, f"error: {message}; see `{self.prog} --help`\n")

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Reject an unknown command or choice, and suggest the most similar known one."""
        if action.choices is not None and value not in action.choices:
            what = (
                "command" if action.nargs == argparse.PARSER else " ".join([*action.option_strings, "value"])
            )
            choices = list(map(str, action.choices))
            otherwise = f"Choose from {', '.join(choices)}."
            self.exit(2, f"error: {unknown(what, str(value), choices, otherwise)}\n")

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Parse the arguments, and exit on an unknown option, suggesting the command's most similar option."""
        parsed, extra = super().parse_known_args(args, namespace)
        if self.command and (options := [word.partition("=")[0] for word in extra if word.startswith("--")]):
            otherwise = f"`{self.prog} --help` lists the options."
            if other := _OTHER_COMMANDS.get(options[0]):
                otherwise = f"It belongs to `libra {other}`."
            elif "--set" in self._option_string_actions:
                otherwise += " To change a key of the job, use --set KEY=VALUE."
            self.exit(2, f"error: {unknown('option', options[0], self._option_string_actions, otherwise)}\n")
        if self.command and "--set" in self._option_string_actions:
            for word in extra:
                if "=" in word:
                    self.exit(2, f"error: {word}: each setting needs its own --set; write --set {word}\n")
        return parsed, extra

    def format_help(self) -> str:
        """Return the help text: a description, an example, the common options, and the other options in groups."""
        if self.command is None:
            return self.page or super().format_help()
        command = self.command
        lines = textwrap.wrap(
            self.description or f"{command.summary[0].upper()}{command.summary[1:]}.", _WIDTH
        )
        if feature := _experimental_feature(command.name):
            lines.append(f"Experimental until {feature.promoting_run}.")
        lines += ["", f"example: {self.prog} {command.example}"]
        formatter = argparse.HelpFormatter(self.prog, max_help_position=_HELP_COLUMN, width=_WIDTH)
        required = [each for each in self._actions if each.required or not each.option_strings]
        formatter.add_usage(None, required, [], prefix="usage:   ")
        lines.append(f"{formatter.format_help().rstrip()} [options]")

        formatter = argparse.HelpFormatter(self.prog, max_help_position=_HELP_COLUMN, width=_WIDTH)
        for title, actions in self._sections(command):
            formatter.start_section(title)
            formatter.add_arguments(actions)
            formatter.end_section()
        formatter.add_text(self.epilog)
        return "\n".join([*lines, "", formatter.format_help()])

    def _sections(self, command: Command) -> list[tuple[str, list[argparse.Action]]]:
        """Return the help's sections: the positional arguments with the common options, and then the others."""
        positionals, ungrouped, *groups = (
            (group.title or "", [each for each in group._group_actions if each.dest != "help"])
            for group in self._action_groups
        )
        common = [self._option_string_actions[name] for name in command.common.split()] or ungrouped[1]
        others = [
            (title, [each for each in actions if each not in common])
            for title, actions in (*groups, ("more options", ungrouped[1]))
        ]
        return [("arguments and common options", [*positionals[1], *common]), *others]


class HelpAll(argparse.Action):
    """The argparse action of `--help-all`, which prints the help text passed as `const`."""

    def __call__(self, parser: argparse.ArgumentParser, *_: Any, **__: Any) -> None:
        """Print the full help text, and exit."""
        sys.stdout.write(self.const)
        parser.exit()


class Feature(NamedTuple):
    """An experimental feature.

    Attributes:
        link: The section of the manual that describes it, relative to `docs/`. If the link has no anchor, the
            whole page is marked.
        promoting_run: The result that would end its experimental status.
        names: The commands and built-in policies that belong to it.
    """

    title: str
    link: str
    promoting_run: str
    names: tuple[str, ...] = ()


EXPERIMENTAL: Final = (
    Feature(
        "Advice on other frameworks' scripts",
        "how-to/advice.md",
        "a script that `libra advise` wrote runs faster than the original",
        ("advise",),
    ),
    Feature("Outside agents", "how-to/agents.md", "an outside agent trains on a GPU", ("record",)),
    Feature("Containers", "how-to/containers.md", "a job runs one of R2E-Gym's own images", ("images",)),
    Feature("Recording and routing inside verl", "how-to/verl.md", "a verl job is recorded on a GPU"),
    Feature("Pace", "reference/mechanisms.md#pace", "Pace beats `built_in` in the benchmark", ("pace",)),
    Feature(
        "Overlap",
        "reference/asynchrony.md#overlap",
        "Overlap beats `built_in` in the benchmark",
        ("overlap",),
    ),
)


def _experimental_feature(name: str) -> Feature | None:
    return next((feature for feature in EXPERIMENTAL if name in feature.names), None)


def marked(name: str, summary: str) -> str:
    """Return the summary of a command or built-in scheduling policy, with "(experimental)" added if it applies."""
    return f"{summary} (experimental)" if _experimental_feature(name) else summary


def add_sets(parser: argparse.ArgumentParser, what: str, metavar: str = "KEY.PATH=VALUE") -> None:
    """Add the repeatable option `--set`, whose values go to `sets`. `what` starts its help text."""
    parser.add_argument(
        "--set", action="append", default=[], metavar=metavar, dest="sets", help=f"{what}; may be repeated"
    )
