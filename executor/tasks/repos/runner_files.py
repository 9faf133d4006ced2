"""Tells the test runner's files from the code under test. Grading ignores an agent's changes to the former.

Paths are relative to the repository, whose own folder is "".
"""

import re
import sys
from collections.abc import Collection, Iterable, Mapping
from posixpath import basename, dirname, join
from typing import Final, NamedTuple

UNLISTED: Final = (".git", "__pycache__", ".pytest_cache", "site-packages", "dist-packages", "node_modules")
"""The folders that belong to the runner at any depth, and are too large to be worth listing."""
SETTINGS_FILES: Final = (
    "pytest.ini",
    ".pytest.ini",
    "pytest.toml",
    ".pytest.toml",
    "unittest.cfg",
    "nose2.cfg",
)

_HOOKS: Final = ("conftest", "sitecustomize", "usercustomize", "noxfile")
_ENVIRONMENT_MARKS: Final = ("pyvenv.cfg", "conda-meta")
_PROGRAM: Final = re.compile(r"python[\d.]*|pytest|py\.test")
_MODULE: Final = re.compile(r"(\w+)(?:\.pyc?|(?:\.[\w-]+)?\.so)")
_SCRIPT: Final = re.compile(r"(?:^|[;&|(]|\b(?:sh|bash|python[\d.]*)\s)\s*([\w./-]+)", re.MULTILINE)
_IMPORT: Final = re.compile(rb"^[ \t]*(?:from|import)[ \t][^\n(]*(?:\([^()]*)?", re.MULTILINE)
_JYTHON: Final = "org"
"""A package that `copy` and `pickle` try to import before Python 3.12. It needs no `__init__.py`."""
_RUNNER_MODULES: Final = sys.stdlib_module_names | {
    *("pytest", "_pytest", "py", "pluggy", "iniconfig", "packaging", "pygments", "nose", _JYTHON)
}


class Imports(NamedTuple):
    """What the tests' Python imports in the untouched repository.

    Attributes:
        folders: The repository's folders on `sys.path`.
        modules: The names of the modules that are installed elsewhere.
    """

    folders: Collection[str] = ()
    modules: Collection[str] = ()


def folders_of(path: str) -> list[str]:
    """Return the folders that contain `path`, innermost first, without the repository's own."""
    parts = path.split("/")
    return ["/".join(parts[:end]) for end in range(len(parts) - 1, 0, -1)]


def imported_names(files: Mapping[str, bytes]) -> set[str]:
    """Return every name in the import statements of the Python files among `files`."""
    lines = (line for path in files if path.endswith(".py") for line in _IMPORT.findall(files[path]))
    return {name.decode() for line in lines for name in re.findall(rb"\w+", line)}


def _module_name(path: str) -> str:
    match = _MODULE.fullmatch(basename(path))
    return match[1] if match else ""


def _module_of(path: str) -> tuple[str, str]:
    """Return the folder and the name under which a module, a package's `__init__` or a link can be imported."""
    if path.startswith(f"{_JYTHON}/python/"):
        return "", _JYTHON
    name = _module_name(path)
    if name == "__init__":
        return dirname(dirname(path)), basename(dirname(path))
    return dirname(path), name or basename(path)


class RunnerFiles:
    """The rules for one task's files.

    Args:
        original: The paths in the untouched repository.
        edited: The paths in the agent's repository.
        hidden: The contents of the hidden tests' files, by path.
        command: The command that runs the hidden tests.

    Attributes:
        commands: That command, and the shell scripts among the hidden tests.
    """

    def __init__(
        self, original: Collection[str], edited: Iterable[str], hidden: Mapping[str, bytes], command: str
    ) -> None:
        self._original, self._hidden = original, hidden
        scripts = (hidden[path].decode(errors="replace") for path in hidden if path.endswith(".sh"))
        self.commands = "\n".join((command, *scripts))
        self._scripts = {name for name in map(basename, _SCRIPT.findall(self.commands)) if "test" in name}
        self._modules = {_module_of(path) for path in original if _module_name(path)}
        self._packages = {dirname(path) for path in original if _module_name(path) == "__init__"} - {""}
        self._hidden_folders = {folder for path in hidden for folder in folders_of(path)}
        marks = (path for path in (*original, *edited) if basename(path) in _ENVIRONMENT_MARKS)
        self._environments = {".venv", *map(dirname, marks)}

    def belongs_to_runner(self, path: str, is_folder: bool) -> bool:
        """Return whether a path is part of the test runner or of the tests, judging by its name and folder."""
        name, folders = basename(path), folders_of(path)
        if any(each in self._environments or basename(each) in UNLISTED for each in (path, *folders)):
            return True
        return not is_folder and (
            name in (*SETTINGS_FILES, *_ENVIRONMENT_MARKS, *self._scripts)
            or name.endswith((".pyc", ".pyo", ".egg-link"))
            or bool(_PROGRAM.fullmatch(name))
            or _module_of(path)[1] in _HOOKS
            or (bool(_module_name(path)) and any(map(self._is_test_folder, folders)))
        )

    def _is_test_folder(self, folder: str) -> bool:
        # A folder named `test` inside a package is often a library, such as `django/test`.
        name = basename(folder)
        has_hidden = folder in self._hidden_folders and dirname(folder) not in self._packages
        return (
            name == "tests" or folder == "test" or (has_hidden and bool(re.search(r"(?:^|_)tests?$", name)))
        )

    def is_collected(self, path: str) -> bool:
        """Return whether the runner may load a file by itself, as a test or as a new package around a hidden test."""
        name, folder = _module_name(path), dirname(path)
        if path in self._original:
            return name.startswith("test_") and folder not in self._packages
        is_around = name == "__init__" and (not folder or folder in self._hidden_folders)
        return is_around or name.startswith("test_") or name.endswith("_test")

    def may_shadow(self, path: str, is_link: bool) -> bool:
        """Return whether a file adds a module, a link or a `.pth` file outside the repository's packages."""
        module = _module_of(path)
        is_module = bool(_module_name(path)) and module not in self._modules
        return (is_module or is_link or path.endswith(".pth")) and module[0] not in self._packages

    def unused_tests(self, changes: Mapping[str, bytes]) -> set[str]:
        """Return the changed files that the runner may load, but that no hidden test or other change imports."""
        tests = set(filter(self.is_collected, changes))
        code = {path: changes[path] for path in changes if path not in tests}
        used = imported_names(code) | imported_names(self._hidden) if tests else set[str]()
        return {path for path in tests if _module_of(path)[1] not in used}

    def shadows(
        self, paths: Collection[str], changes: Mapping[str, bytes], imports: Imports, settings: str
    ) -> set[str]:
        """Return those of `paths` that the tests' Python could import in place of another module.

        A module may have the name of an installed package other than the runner's, if another change imports it.

        Args:
            paths: The files for which `may_shadow` holds.
            settings: The runner's settings, which may name folders for `sys.path`.
        """
        words = set(re.findall(r"[\w.-]+", f"{self.commands}\n{settings}"))
        used = imported_names({path: changes[path] for path in changes if path not in paths})
        taken = {*_RUNNER_MODULES, *map(_module_name, self._hidden), *set(imports.modules) - used}

        def is_searched(folder: str) -> bool:
            return (
                not folder
                or folder in imports.folders
                or folder in self._hidden_folders
                or basename(folder) in words
                or join(folder, "conftest.py") in self._original
            )

        found: set[str] = set()
        for path in paths:
            folder, name = _module_of(path)
            replaces_folder = not _module_name(path) and is_searched(path)
            if replaces_folder or (is_searched(folder) and (name in taken or name.endswith(".pth"))):
                found.add(path)
        return found
