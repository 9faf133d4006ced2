"""The argument parsers that the commands build."""

import argparse
import importlib
from unittest import mock

_MODULES = {"sim": "sim.cli.main", "executor": "executor.cli.main", "record": "executor.cli.recording"}


class _Captured(Exception):
    pass


def parser_of(program, words):
    """Return the parser that a program builds for these words."""

    def capture(parser, *_):
        raise _Captured(parser)

    with mock.patch.object(argparse.ArgumentParser, "parse_args", capture):
        try:
            importlib.import_module(_MODULES[program]).main(words)
        except _Captured as captured:
            return captured.args[0]


def commands_of(parser):
    return next(each.choices for each in parser._actions if each.nargs == argparse.PARSER)
