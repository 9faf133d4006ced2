"""How many GPUs each pipeline had for its rollout, against what was its due (`libra.fleet.dues`), by windows."""

from dataclasses import dataclass

from libra.fleet.controller import FleetController, FleetStep
from libra.fleet.dues import CLOSED
from libra.fleet.pipeline import PipelineSpec

HOUR_S = 3600.0


@dataclass(frozen=True, slots=True)
class Share:
    """Of one pipeline in one window of window_s, the last of which may have been cut short. open_s: how long it had
    open demand. unserved_s: how long of that no rank served it. had_gpu_s, due_gpu_s: GPU-seconds, see the module.
    """

    begin_s: float
    window_s: float
    pipeline_id: str
    open_s: float
    unserved_s: float
    had_gpu_s: float
    due_gpu_s: float

    @property
    def ratio(self) -> float:
        """1: what was its due. Infinite where nothing was."""
        return self.had_gpu_s / self.due_gpu_s if self.due_gpu_s else float("inf")


class _Account:
    """Sums of one pipeline in the window under way, up to since_s; rates: from then on."""

    def __init__(self) -> None:
        self.rates = CLOSED
        self.since_s = self.open_s = self.unserved_s = self.had_gpu_s = self.due_gpu_s = 0.0

    def add_until(self, now_s: float) -> None:
        """Its rates have held until then."""
        seconds, self.since_s, rates = now_s - self.since_s, now_s, self.rates
        self.open_s += seconds * rates.is_open
        self.unserved_s += seconds * rates.is_unserved
        self.had_gpu_s += seconds * rates.had_gpus
        self.due_gpu_s += seconds * rates.due_gpus


class Shares:
    """See the module. windows: of `window_s` seconds each, from 0 on."""

    def __init__(
        self, controller: FleetController, specs: list[PipelineSpec], window_s: float = HOUR_S
    ) -> None:
        self.rows: list[Share] = []
        self._window_s = window_s
        self._controller = controller
        self._accounts = {spec.pipeline_id: _Account() for spec in specs}
        self._begin_s = 0.0

    def observe(self, step: FleetStep) -> None:
        """Take in the step that the controller has made last."""
        self._pass(step.now_s)
        for name, rates in self._controller.changed_rates.items():
            account = self._accounts[name]
            account.add_until(step.now_s)
            account.rates = rates

    def close(self, now_s: float) -> None:
        """The run has ended: the last window is as long as it is."""
        self._pass(now_s)
        self._end_window(now_s)

    def _pass(self, now_s: float) -> None:
        while now_s >= self._begin_s + self._window_s:
            self._end_window(self._begin_s + self._window_s)

    def _end_window(self, end_s: float) -> None:
        for name, one in self._accounts.items():
            one.add_until(end_s)
            if one.open_s:
                sums = one.open_s, one.unserved_s, one.had_gpu_s, one.due_gpu_s
                self.rows.append(Share(self._begin_s, self._window_s, name, *sums))
            one.open_s = one.unserved_s = one.had_gpu_s = one.due_gpu_s = 0.0
        self._begin_s = end_s
