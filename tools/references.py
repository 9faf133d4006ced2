"""Writes the generated parts of the manual: `python -m tools.references`.

The reference pages come from the config dataclasses and the table of variables. What stands above a page's marker
is kept. The marked figures of all pages come from the studies' result files. With `--changed`, nothing is written,
and the studies whose inputs have changed are listed.
"""

import argparse
import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_type_hints

from benchmarks._results.store import ROOT, changed_inputs, read_results
from executor.config import ExecutorConfig
from executor.tasks.environments.registry import BUILT_IN as ENVIRONMENTS
from libra.config._sources.env_table import REFUSALS, ROUTER, SCHEDULER_TYPE, TABLE, TASKS, Variable
from libra.config._sources.rehearsal import ON_CPU
from libra.config.fleet import FleetDocument
from libra.config.schema import DEFAULT_KINDS, ExperimentConfig
from libra.fleet.allocators.registry import ALLOCATORS
from libra.policies.base import SHARED_SETTINGS
from libra.policies.recovery import RecoveryConfig
from libra.policies.registry import BUILT_IN as POLICIES
from libra.policies.routing.cmlfq_config import CmlfqConfig
from libra.system.slurm.config import SlurmConfig
from sim.fleet.config import FleetSimConfig
from sim.model.config import SimConfig
from sim.sweeps.config import SweepConfig
from tools._compatibility import compatibility
from tools._figures import PageError, filled, pages
from tools._trl_names import names_of_others
from tools.config_tables import block, default_of, shown, table, without_repeats

DOCS = Path(__file__).resolve().parents[1] / "docs"
MARKER = "<!-- below: written by `python -m tools.references` -->"
_TASKS = {kind: get_type_hints(each.__init__)["config"] for kind, each in ENVIRONMENTS.items()}


def _executor() -> Iterator[str]:
    yield from block(ExecutorConfig, "executor")
    yield from ("## `workload`", "")
    yield "A real run has [`kind: environment`](configuration.md#workload-kind-environment), with one of these tasks."
    yield ""
    for kind, config in _TASKS.items():
        yield from block(config, TASKS, f" (`kind: {kind}`)")


def _configuration() -> Iterator[str]:
    yield from block(ExperimentConfig, "")
    for (role, kind), entry in POLICIES.items():
        path, key = (ROUTER, "scheduler_type") if role == "routing" else (f"policies.{role}", "kind")
        yield from block(entry.config, path, f" (`{key}: {kind}`)", without=SHARED_SETTINGS)
    for path, config in (("slurm", SlurmConfig), ("sim", SimConfig), ("sweep", SweepConfig)):
        yield from block(config, path)


def _fleet() -> Iterator[str]:
    yield from block(FleetDocument, "")
    for kind, entry in ALLOCATORS.items():
        yield from block(entry.config, "fleet.allocator", f" (`kind: {kind}`)")
    yield from block(FleetSimConfig, "sim")


def _environment() -> Iterator[str]:
    for heading, rows in TABLE.items():
        yield from (f"## {heading}", "")
        cells = (
            (f"`{row.name}`", _listed(row.keys), row.kind.wanted, _default(row), _meaning(row))
            for row in rows
        )
        yield from table(("variable", "key", "type", "default", "meaning"), cells)
    yield from ("## Rehearsal on CPUs", "")
    yield from (
        "`LIBRA_CPU_SCALE` divides sizes last, those of `--set` too. It also sets these, unless `--set` does:",
        "",
    )
    yield from table(("key", "value"), ((f"`{key}`", shown(value)) for key, value in ON_CPU.items()))
    yield from ("## Not supported", "", "The public Libra artifact reads these. Here they set nothing.", "")
    refused = (
        (
            _listed(row.names),
            ("warning" if row.is_shared else "error") + (row.workload and f" with `{row.workload}`"),
            row.reason,
        )
        for row in REFUSALS
    )
    yield from table(("variables", "result", "reason"), refused)


def _listed(names: str) -> str:
    return ", ".join(f"`{name}`" for name in names.split())


def _meaning(row: Variable) -> str:
    implied = ", ".join(f"`{key.rpartition('.')[2]}` = {shown(value)}" for key, value in row.implies.items())
    return row.meaning + (implied and f" Implies {implied}.") + (row.workload and f" Only `{row.workload}`.")


def _default(row: Variable) -> str:
    if row is SCHEDULER_TYPE:
        return shown(DEFAULT_KINDS["routing"])
    return (
        ", ".join(dict.fromkeys(shown(_default_at(key, row.workload)) for key in row.keys.split())) or "unset"
    )


def _default_at(key: str, workload: str) -> Any:
    sections: dict[str, Any] = {
        "executor.": ExecutorConfig,
        f"{ROUTER}.": CmlfqConfig,
        f"{TASKS}.": _TASKS.get(workload),
        "policies.recovery.": RecoveryConfig,
        "": ExperimentConfig,
    }
    section = next(each for each in sections if key.startswith(each))
    config, value = sections[section], None
    for name in key.removeprefix(section).split("."):
        field = next(each for each in dataclasses.fields(config) if each.name == name)
        config, value = get_type_hints(config)[name], getattr(value, name, default_of(field))
    return value


PAGES = {
    "reference/executor.md": _executor,
    "reference/fleet.md": _fleet,
    "reference/configuration.md": _configuration,
    "reference/environment.md": _environment,
}
STATUS = "reference/status.md"
"""Ends with the table of feature pairs instead of keys."""
TABLES = {STATUS: compatibility, "how-to/trl.md": names_of_others}
"""Written pages that end with a generated table."""


def page(name: str) -> str:
    """The whole of one of `TABLES` or `PAGES`, as the code is now."""
    above, marker, _ = (DOCS / name).read_text(encoding="utf-8").partition(MARKER)
    if not marker:
        raise SystemExit(f"{DOCS / name}: has no line {MARKER!r}; put it where the reference begins")
    below = without_repeats("\n".join((TABLES | PAGES)[name]()))
    return "\n\n".join([above.rstrip(), MARKER, below]).rstrip() + "\n"


def _write_pages() -> None:
    for name in (*PAGES, *TABLES):
        (DOCS / name).write_text(page(name), encoding="utf-8")
    results = read_results()
    for path in pages():
        before = path.read_text(encoding="utf-8")
        if (after := filled(before, str(path.relative_to(ROOT)), results)) != before:
            path.write_text(after, encoding="utf-8")


def _list_changed_studies() -> None:
    lines = [
        f"{name}: its inputs have changed in {', '.join(paths)}; its command is: {result.command}"
        for name, result in read_results().items()
        if (paths := changed_inputs(result))
    ]
    print(*lines or ["No study's inputs have changed."], sep="\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tools.references", description=__doc__)
    parser.add_argument("--changed", action="store_true", help="list the studies whose inputs have changed")
    try:
        _list_changed_studies() if parser.parse_args().changed else _write_pages()
    except PageError as error:
        parser.exit(2, f"error: {error}\n")
