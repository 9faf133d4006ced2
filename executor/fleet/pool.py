"""The real-time driver of the shared GPU pool's `FleetController`.

It uses the same controller, allocator and record tables as the simulator.
"""

import asyncio
import copy
from collections.abc import Callable, Mapping
from math import inf
from typing import Any

from executor.system.clock import WallClock
from libra.core.ids import EndReason
from libra.fleet import events as ev
from libra.fleet.pipeline import gpu_ranges
from libra.fleet.view import FleetView, GangState
from libra.job.fleet import ResolvedFleet
from libra.record.fleet_runs.metrics import FleetRun, PipelineRun
from libra.record.fleet_runs.record import FleetSteps
from libra.record.fleet_runs.timeline import Shares, Timeline


class PoolDriver:
    """Feeds events to the shared GPU pool's controller and dispatches its commands to the pipelines.

    Args:
        obey: Called to start executing each command. It must not send an event (`tell`) before returning.
        on_defect: Called with the exception if the GPU allocation policy fails.
    """

    def __init__(
        self,
        fleet: ResolvedFleet,
        obey: Callable[[ev.Command], None],
        on_defect: Callable[[Exception], None],
    ) -> None:
        self.config = fleet.config.fleet
        self.clock = WallClock()
        self.record = FleetSteps()
        debug = any(each.resolved.private["executor"].debug for each in fleet.pipelines.values())
        self._controller = fleet.build_controller(debug=debug)
        self.timeline = Timeline(self.view)
        self._shares = Shares(self._controller, list(fleet.specs))
        self._obey, self._on_defect = obey, on_defect
        self._look_again_s = inf
        self._timer: asyncio.TimerHandle | None = None
        self._is_broken = False

    @property
    def view(self) -> FleetView:
        """A read-only view of the pool's GPU allocation state."""
        return self._controller.view

    def tell(self, event: ev.FleetEvent) -> None:
        """Pass an event to the GPU pool's controller, record the outcome and start the resulting commands."""
        if self._is_broken:
            return
        try:
            step = self._controller.handle(self.clock.now_s(), event)
            assert not step.refused, step.refused
        except Exception as error:  # This is not the fault of the pipeline that sent the event.
            self._is_broken = True
            self._on_defect(error)
            return
        self.timeline.observe(step)
        self._shares.observe(step)
        self.record.append(step)
        if step.look_again_s != self._look_again_s:
            self._set_timer(step.look_again_s)
        for command in step.commands:
            self._obey(command)

    def _set_timer(self, at_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._look_again_s = at_s
        if at_s < inf:
            self._timer = asyncio.get_running_loop().call_later(at_s - self.clock.now_s(), self._tick)

    def _tick(self) -> None:
        self._look_again_s = inf
        self.tell(ev.Tick())

    def is_stalled(self) -> bool:
        """Return whether the pool is deadlocked: all pipelines wait for GPUs that will never be granted."""
        view = self.view
        if not view.pipelines or view.stopping or self._look_again_s < inf:
            return False
        if any(gang.state is not GangState.WAITING for gang in view.gangs.values()):
            return False
        waiting = {gang.pipeline_id for gang in view.gangs.values()}
        return all(
            not (each.active or each.loading or each.draining) and (each.demand.is_open or name in waiting)
            for name, each in view.pipelines.items()
        )

    def holders(self) -> list[dict[str, str]]:
        """Return table rows of which pipeline holds or waits for which GPUs, and which GPUs are free."""
        view = self.view
        rows = [
            (each.gpus, each.pipeline_id, each.use.value)
            for each in sorted(self.timeline.current(), key=lambda each: each.gpus)
        ]
        rows += [(view.free, "", "free")] if view.free else []
        rows += [
            (gang.gpus, gang.pipeline_id, "waiting")
            for gang in view.gangs.values()
            if gang.state is not GangState.HELD
        ]
        return [{"gpus": gpu_ranges(gpus), "pipeline": name, "use": use} for gpus, name, use in rows]

    def outcome(self, reason: EndReason, pipelines: Mapping[str, PipelineRun], problem: str) -> FleetRun:
        """Return a snapshot of all pipelines' results and GPU usage so far, without affecting the run."""
        kept: dict[int, Any] = {
            id(each): each for each in (self.view, self._controller, *self.timeline.slices)
        }
        timeline, shares = copy.deepcopy((self.timeline, self._shares), kept)
        end_s = self.clock.now_s()
        timeline.close(end_s)
        shares.close(end_s)
        num_gpus = self.view.all_gpus.bit_count()
        return FleetRun(reason, end_s, num_gpus, pipelines, timeline, tuple(shares.rows), problem)

    def close(self) -> None:
        """Cancel the pending timer at the end of the run."""
        self._set_timer(inf)
