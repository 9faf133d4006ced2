"""Detects user code that may have inputs besides the files that `reads.py` sees it open.

Native libraries, other processes and other threads open files without raising an audit event in the watched thread.
Reading environment variables or listing directories opens no file. The analysis is static and cautious: any library
counts as an untracked input unless it is known to be safe.
"""

import re
import sys
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any, Final

from libra.usercode.digest import code_of
from libra.usercode.pickling import is_shared
from libra.usercode.shadowing import PACKAGES
from libra.usercode.sources import imports_in

_TRACKED_LIBRARIES: Final = frozenset(
    {*PACKAGES, "numpy", "pandas", "scipy", "yaml", "cloudpickle"}
    | {"pydantic", "pydantic_core", "annotated_types", "typing_extensions"}
)
"""The libraries that open files through Python, apart from their functions in `_UNTRACKED_NAMES`."""
_UNTRACKED_STDLIB: Final = frozenset(
    {"subprocess", "multiprocessing", "concurrent", "asyncio", "pty", "ctypes", "sqlite3", "dbm", "shelve"}
    | {"socket", "ssl", "http", "ftplib", "xmlrpc", "glob", "platform", "getpass", "pkgutil"}
)
_UNTRACKED_NAMES: Final = frozenset(
    {"environ", "environb", "_Environ", "getenv", "expandvars", "argv", "stdin", "popen", "urlopen", "Thread"}
    | {
        "listdir",
        "scandir",
        "iterdir",
        "glob",
        "rglob",
        "readlink",
        "getsize",
        "getmtime",
        "st_size",
        "st_mtime",
    }
    | {"exists", "lexists", "is_file", "isfile", "is_dir", "isdir", "import_module", "__import__"}
    | {"read_parquet", "read_feather", "read_orc", "read_hdf", "HDFStore", "read_sql", "mmread"}
)
_UNTRACKED_IN_OS: Final = frozenset(
    {"system", "fork", "posix_spawn", "spawnv", "spawnl", "walk", "stat", "access"}
)
"""Names that are too common to count unless the code also uses `os`."""


def untracked_in_code(root: Any) -> str:
    """Return a library, function or global by which a class may read inputs that Libra cannot track, or ""."""
    code = code_of(root)
    modules = {module for module, _ in code.externals}
    # An object that outlives a simulation, such as an open file, may hold data that an earlier one read.
    shared = (name for scope in code.reads.values() for name, value in scope.items() if is_shared(value))
    return _first_untracked(modules, code.names | {name for _, name in code.externals}) or next(shared, "")


def untracked_in_script(path: Path) -> str:
    """Return a library or function by which a Python script may read inputs that Libra cannot track, or "".

    Its imports of the user's own modules count too, since nothing hashes those.
    """
    source = path.read_bytes()
    modules = {module for _, module in imports_in(source)}
    return _first_untracked(modules, {word.decode() for word in re.findall(rb"\w+", source)})


def _first_untracked(modules: Iterable[str], names: Collection[str]) -> str:
    packages = {module.partition(".")[0] for module in modules}
    found = {each for each in packages if not _is_tracked(each)} or _UNTRACKED_NAMES.intersection(names)
    if not found and not packages.isdisjoint({"os", "posix"}):
        found = {f"os.{name}" for name in _UNTRACKED_IN_OS.intersection(names)}
    return min(found, default="")


def _is_tracked(package: str) -> bool:
    if package in sys.stdlib_module_names:
        return package.lstrip("_") not in _UNTRACKED_STDLIB
    return package in _TRACKED_LIBRARIES
