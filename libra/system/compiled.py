"""An import hook that loads compiled versions of hot modules if the build matches the sources.

`make compiled` (`tools.compiling`) builds into `.compiled/`, outside Python's search path, and `setup.py` can
put the build into a wheel. The hook is installed only if every input file of the build is unchanged. That
includes the modules' imports, whose types and constants are compiled in.

If any input was edited, everything runs from source, so compiled code is never stale or mixed with edited
modules. Compilation affects only speed: results are bit-identical.
"""

import sys
from collections.abc import Mapping, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any, cast

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / ".compiled"
_IN_WHEEL = ROOT / "libra" / "_build" / "compiled"
RECORD = "build.json"
"""The build manifest in `BUILD`, written last. It holds the target Python's extension `suffix`, the `library`
module that contains all code, the compiled `modules`, and the SHA-256 of all `sources` by path.
"""


class _Loader(ExtensionFileLoader):
    """An extension loader that points `__file__` at the module's source, so that tools can find it."""

    def __init__(self, name: str, path: Path, source: Path) -> None:
        super().__init__(name, str(path))
        self._source = str(source)

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        module.__file__ = self._source


class _Finder(MetaPathFinder):
    """An import finder for the compiled modules of a build."""

    def __init__(self, build: Path, record: Mapping[str, Any]) -> None:
        self._build = build
        self._suffix: str = record["suffix"]
        self._library: str = record["library"]
        self._hashes: Mapping[str, str] = record["sources"]
        self._modules = frozenset[str](record["modules"])

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a compiled module, or None for any other module.

        Raises:
            ImportError: If a module is reloaded after its source was edited.
        """
        if fullname == self._library:
            return spec_from_file_location(fullname, self._build / (fullname + self._suffix))
        if fullname not in self._modules:
            return None
        place = fullname.replace(".", "/")
        source = f"{place}.py"
        if target is not None and _sha256(ROOT / source) != self._hashes[source]:
            raise ImportError(
                f"{source} has changed since it was compiled; start Python again to run the source"
            )
        file = self._build / (place + self._suffix)
        return spec_from_file_location(fullname, file, loader=_Loader(fullname, file, ROOT / source))


def _sha256(path: Path) -> str:
    import hashlib  # Imported lazily, so that importing libra without a build loads nothing extra.

    try:
        return hashlib.sha256(path.read_bytes()).hexdigest()
    except OSError:
        return ""


def _activate() -> tuple[bool, str]:
    """Install the import hook if a usable build exists.

    Returns:
        Whether it was installed, and the reason if an existing build is unusable.
    """
    build = _IN_WHEEL if _IN_WHEEL.exists() else BUILD
    if not (build / RECORD).exists():
        return False, ""
    import json

    record = json.loads((build / RECORD).read_text(encoding="utf-8"))
    if record["suffix"] != EXTENSION_SUFFIXES[0]:
        return False, "the compiled modules are for another Python"
    changed = [path for path, known in record["sources"].items() if _sha256(ROOT / path) != known]
    if changed:
        more = f" and {len(changed) - 1} more" if len(changed) > 1 else ""
        return False, f"{changed[0]}{more} changed since modules were compiled"
    finder = _Finder(build, record)
    try:
        module_from_spec(cast(ModuleSpec, finder.find_spec(record["library"], None)))
    except ImportError as error:
        return False, f"the compiled modules do not load on this system ({error})"
    sys.meta_path.insert(0, finder)
    return True, ""


in_use, _why_not = _activate()
"""Whether this process runs compiled modules, and the reason if an existing build is unusable."""


def notice() -> str:
    """Return a one-line warning if a compiled build exists but is not in use, otherwise ""."""
    fix = (
        "install a wheel that was built here"
        if _IN_WHEEL.exists()
        else "`make compiled` or `make uncompiled`"
    )
    return f"{_why_not}: the sources run; {fix}" if _why_not else ""
