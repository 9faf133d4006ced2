"""Writes the record of a simulated fleet. `libra.record.fleet_runs.record` has its tables."""

from collections.abc import Mapping
from pathlib import Path

from libra.config.fleet import ResolvedFleet
from libra.record.fleet_runs.outcome import FleetRun
from libra.record.fleet_runs.record import EVENT_TYPES as EVENT_TYPES  # released under this module
from libra.record.fleet_runs.record import KIND as KIND
from libra.record.fleet_runs.record import FleetSteps
from libra.record.fleet_runs.record import fields_text as fields_text
from libra.record.fleet_runs.record import gpus_text as gpus_text
from libra.record.fleet_runs.record import read_event as read_event
from libra.record.manifest import HostInfo, RunInfo, package_versions
from sim.runner.locks import only_writer
from sim.runner.provenance import Provenance


class FleetRecord(FleetSteps):
    """Keeps the steps of a run, and writes its directory at the end."""

    def write(
        self,
        directory: Path,
        fleet: ResolvedFleet,
        run: FleetRun,
        known: Provenance,
        host_info: HostInfo,
        files: Mapping[str, bytes] | None = None,
        *,
        overwrite: bool = False,
    ) -> None:
        """files: to lie beside the tables. Raises UserError where the directory exists or cannot be made."""
        info = RunInfo(
            world="sim",
            config=fleet.tree(),
            seed=fleet.config.seed,
            exit_reason=run.reason,
            commit=known.commit,
            dirty=known.dirty,
            packages=package_versions(),
            code_hash=known.code_hash,
            notes=(*filter(None, [run.problem]), *run.warnings),
        )
        with only_writer(directory):
            self.store(directory, run, info, host_info, files, overwrite=overwrite)
