"""Logic shared by both simulated engines: queueing, aborts, callbacks, pauses, weight loads and shutdown.

Sharing this code makes both engines order simultaneous events identically. The states are IDLE, BUSY (a step
is in flight), HELD (paused or loading weights) and STOPPED. `_in_boundary` is set between the end of a step
and the scheduling of the next, when callbacks may call any method. A pause or load begins immediately on an
idle engine, and otherwise at the end of the current or next boundary (rule E3 of `sim.engine.base`).
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final

from simpy.events import Event

from libra.core.errors import UserError
from libra.core.ids import FailureKind
from sim.engine.base import CostTable, EngineCounters, OnEnd, Request
from sim.engine.clock import ARRIVAL, KICK, Clock
from sim.engine.cost import PARTS
from sim.engine.queue import make_queue
from sim.engine.spec import EngineSpec

IDLE: Final = 0
BUSY: Final = 1
HELD: Final = 2
STOPPED: Final = 3


by_arrival = attrgetter("arrival_index")


class Sequence:
    """The per-request scheduler state that both engine implementations share."""

    __slots__ = ("aborted", "admit_no", "request", "running", "visible_t")

    def __init__(self, request: Request) -> None:
        self.request = request
        self.running = False
        self.aborted = False
        self.visible_t = -1  # The tick at which the scheduler may see it, or -1 once it is queued.
        self.admit_no = -1  # The serial number of its latest admission, which orders running requests.


class EngineShell(ABC):
    """The base class of both simulated engines, which handles everything that happens between steps.

    `sim.engine.base.Engine` documents the public methods. An engine has more than 30 attributes, too
    many for Python to store inline, so `__slots__` here and in the subclass save `SkipEngine` a twelfth of
    its run time.
    """

    __slots__ = (
        "_aborted",
        "_accepted",
        "_arriving",
        "_carry",
        "_clock",
        "_cost",
        "_env",
        "_head_start",
        "_host_owed",
        "_in_boundary",
        "_index",
        "_kick_t",
        "_launched",
        "_launched_t",
        "_loading",
        "_loads",
        "_longest_request",
        "_num_arrivals",
        "_num_pauses",
        "_on_drained",
        "_on_end",
        "_queue",
        "_resubmitted",
        "_since",
        "_spec",
        "_state",
        "_step_began_t",
        "_stop_kind",
        "_waiting",
        "_wave",
        "counters",
        "weight_version",
    )

    def __init__(
        self,
        clock: Clock,
        index: int,
        spec: EngineSpec,
        cost: CostTable,
        on_end: OnEnd,
        weight_version: int = 0,
    ) -> None:
        self.counters = EngineCounters()
        self.weight_version = weight_version
        self._clock = clock
        self._env = clock.env
        self._index = index
        self._spec = spec
        # Submitted requests that the scheduler cannot see yet (rule E5), in submission order.
        self._arriving: deque[Any] = deque()
        self._state = IDLE
        self._since: int = clock.now  # The start of the current state or step.
        self._in_boundary = False
        self._head_start = 0  # Ticks that the host has already had to launch the next step (rule E6).
        self._kick_t = -1  # The tick of the pending wake-up from idle, or -1.
        self._num_pauses = 0
        self._loads: deque[tuple[int, int, Callable[[int], None]]] = deque()
        self._loading = False
        self._cost = self._validated_cost(cost)
        self._on_end = on_end
        self._queue = make_queue(spec.queue_order)
        self._waiting: Any = self._queue.items
        self._aborted: list[Any] = []
        self._on_drained: list[Callable[[], None]] = []
        self._num_arrivals = 0
        self._stop_kind = FailureKind.REFUSED
        self._longest_request = spec.longest_request
        self._step_began_t = -1  # The start of the last completed step.
        # The prefill chunks and the end time of the latest blocking launch (rule E6).
        self._launched: list[Any] = []
        self._launched_t = -1
        self._host_owed = 0  # Ticks spent hashing prompts that were submitted during that launch.
        self._resubmitted = 0  # Resubmission overhead not yet charged to a step, in ticks (rule E9).
        self._wave = 0  # Prompts that the attention ranks prefill in parallel (rule E10).
        # Drafts accepted per step, and the accumulated remainder, in 1 / PARTS of a token (rule E8).
        self._accepted = 0
        self._carry = 0

    # State, time accounting, pauses and weight loads.

    @property
    @abstractmethod
    def num_running(self) -> int:
        """The number of requests that are admitted and not preempted."""

    @abstractmethod
    def _schedule(self) -> bool:
        """Schedule the next step (rules E4 to E6 in `base.py`), and return whether one started."""

    @abstractmethod
    def _request_boundary(self) -> None:
        """Make sure that the scheduler runs when the current step ends."""

    @abstractmethod
    def _preempt_all(self) -> None:
        """Preempt every running request, newest first. No step may be in flight."""

    @abstractmethod
    def _clear_cache(self) -> None:
        """Clear the prefix cache."""

    # Time accounting.

    def _enter(self, state: int) -> None:
        """Switch to `state`, and add the idle or paused time that just ended to the counters.

        A step's time is counted separately, when the step ends.
        """
        now = self._clock.now
        if self._state == IDLE:
            self.counters.idle_t += now - self._since
        elif self._state == HELD:
            self.counters.paused_t += now - self._since
        if state != BUSY:
            self._head_start = self._host_owed = 0
        self._state = state
        self._since = now

    def _settle_idle_time(self) -> None:
        if self._state in (IDLE, HELD):
            self._enter(self._state)

    # Waking from idle.

    def _kick(self, delay: int = 0) -> None:
        """Wake the idle scheduler after `delay` ticks, keeping only the earliest pending wake-up."""
        at = self._clock.now + delay
        if self._kick_t < 0 or at < self._kick_t:
            self._kick_t = at
            self._clock.wake([self._on_kick], KICK + self._index, delay, at)

    def _on_kick(self, event: Event) -> None:
        if event._value != self._kick_t:
            return
        self._kick_t = -1
        if self._state != IDLE:
            return
        self.counters.num_wakes += 1
        if self._arriving:
            self._queue_visible(self._clock.now)
        if self._schedule():
            self._enter(BUSY)
        elif self._arriving:
            self._await_arrival()

    def _queue_visible(self, until: int) -> None:
        """Move the requests that have reached the scheduler by tick `until` into the waiting queue."""
        arriving = self._arriving
        while arriving and arriving[0].visible_t <= until:
            seq = arriving.popleft()
            seq.visible_t = -1
            self._queue.push(seq)

    def _await_arrival(self) -> None:
        """Wake the idle engine when the next submitted request reaches the scheduler.

        At least one request must be in `_arriving`.
        """
        self._kick(max(0, self._arriving[0].visible_t - self._clock.now))

    def _begin_pause_or_load(self) -> bool:
        """Begin a pending weight load or pause, and return whether there was one (rule E3 in `base.py`)."""
        if self._loads:
            self._begin_load()
            return True
        if self._num_pauses:
            self._enter(HELD)
            return True
        return False

    def _unpause(self) -> None:
        self._enter(IDLE)
        if self.num_running or self._waiting or self._arriving:
            self._kick()

    # Pauses and loads.

    def pause(self) -> None:
        """Pause the engine after the current step, until `resume` is called. Pauses nest."""
        self._num_pauses += 1
        if self._in_boundary:
            return
        if self._state == IDLE:
            self._enter(HELD)
        elif self._state == BUSY:
            self._request_boundary()

    def resume(self) -> None:
        """Undo one `pause`."""
        if not self._num_pauses:
            raise ValueError("resume without a pause")
        self._num_pauses -= 1
        if self._state == HELD and not self._num_pauses and not self._loading and not self._in_boundary:
            self._unpause()

    def load_weights(self, version: int, duration_t: int, on_loaded: Callable[[int], None]) -> None:
        """Pause for `duration_t` ticks after the current step, then serve weight version `version`.

        `on_loaded` is then called with the tick at which the load started.
        """
        if duration_t < 0:
            raise ValueError(f"a weight load of {duration_t} ticks")
        self._loads.append((version, duration_t, on_loaded))
        if self._in_boundary or self._loading:
            return
        if self._state == BUSY:
            self._request_boundary()
        elif self._state != STOPPED:
            self._begin_load()

    def _begin_load(self) -> None:
        version, duration_t, on_loaded = self._loads.popleft()
        start_t = self._clock.now
        self._loading = True
        if self._state != HELD:
            self._enter(HELD)

        def loaded(event: Event) -> None:
            if self._state == STOPPED:
                return
            self.weight_version = version
            if not self._spec.keep_cache_on_load:
                self._preempt_all()
                self._clear_cache()
            on_loaded(start_t)
            if self._state == STOPPED:
                return
            self._loading = False
            if self._loads:
                self._begin_load()
            elif not self._num_pauses:
                self._unpause()

        self._clock.wake([loaded], ARRIVAL, duration_t)

    # Requests, step boundaries, draining and stopping.

    # Hooks for subclasses.

    @abstractmethod
    def _new_sequence(self, request: Request) -> Any:
        """Create the scheduler state for a new request."""

    @abstractmethod
    def _arrived(self, seq: Any) -> None:
        """Handle a request that was queued while a step is in flight."""

    @abstractmethod
    def _on_delayed_arrival(self, seq: Any) -> None:
        """Handle a request that was submitted during a step, but that the scheduler will only see later."""

    @abstractmethod
    def _leave(self, seq: Any) -> None:
        """Remove a running sequence, release its blocks and write its results to its request."""

    @abstractmethod
    def _complete(self) -> list[Request]:
        """Complete the current step, then remove and return the finished requests, oldest first.

        See rule E1 in `base.py`.
        """

    @abstractmethod
    def _accept_token(self, finished: list[Request]) -> bool:
        """Give every decoding sequence one accepted speculative token (rule E8 in `base.py`).

        Requests that finish are appended to `finished`.

        Returns:
            False if nothing is decoding or there are too few KV blocks.
        """

    @abstractmethod
    def _halt(self) -> list[Any]:
        """Abandon the step in flight, then remove and return all running sequences, oldest first.

        The work done so far is added to the counters.
        """

    @property
    def num_waiting(self) -> int:
        """The number of waiting requests, including those that the scheduler cannot see yet."""
        return len(self._waiting) + len(self._arriving)

    # Requests.

    def submit(self, request: Request) -> None:
        """Queue a request, or fail it immediately if it can never fit or the engine has stopped."""
        request.arrival_index = self._num_arrivals
        self._num_arrivals += 1
        request.submitted_t = self._env._now
        failure = self._rejection_reason(request)
        if failure is not None:
            self._end(request, failure)
            return
        seq = self._new_sequence(request)
        request.state = seq
        cost = self._cost
        per_token, wait = cost.admission_token, 0
        if request.is_resubmission:
            per_token, wait = cost.resubmission_token, cost.resubmission_wait
            self._resubmitted += cost.resubmission
        if cost.admission or cost.lag or cost.admission_seq or per_token or wait or self._arriving:
            self._submit_delayed(seq, per_token, wait)
            return
        self._queue.push(seq)
        if self._in_boundary:
            return
        state = self._state
        if state == BUSY:
            self._arrived(seq)
        elif state == IDLE:
            self._kick()

    def _submit_delayed(self, seq: Any, per_token: int, wait: int) -> None:
        """Submit a request that reaches the scheduler after a delay, in submission order (rule E5 in `base.py`).

        Args:
            per_token, wait: Additional ticks of delay, per prompt token and per request.
        """
        cost = self._cost
        visible_t = self._clock.now + wait + cost.admission + cost.admission_seq * self.num_running
        if per_token:
            prompt_t: int = per_token * seq.request.prompt_tokens
            visible_t += prompt_t
            if self._env._now < self._launched_t:
                self._host_owed += prompt_t
        arriving = self._arriving
        if arriving:
            visible_t = max(visible_t, arriving[-1].visible_t)
        seq.visible_t = visible_t
        arriving.append(seq)
        if self._in_boundary:
            return
        if self._state == BUSY:
            self._on_delayed_arrival(seq)
        elif self._state == IDLE:
            self._await_arrival()

    def _rejection_reason(self, request: Request) -> FailureKind | None:
        prompt, output = request.prompt_tokens, request.output_tokens
        if prompt < 1 or output < 1:
            raise ValueError(f"request {request.request_id}: prompt and output need at least one token each")
        closed = 0
        for _, count in request.path[:-1]:
            closed += count
        if closed * self._spec.block_size > prompt:
            raise ValueError(f"request {request.request_id}: its path has more closed blocks than its prompt")
        if self._state == STOPPED:
            return self._stop_kind
        if prompt + output > self._longest_request:
            self.counters.num_refused += 1
            return FailureKind.PROMPT_TOO_LONG
        return None

    def abort(self, request: Request) -> None:
        """Abort a request: immediately if it is waiting or no step is in flight, or else when the step ends."""
        seq: Any = request.state
        if seq is None:
            return
        if seq.visible_t >= 0:
            self._arriving.remove(seq)
            self._end(request, FailureKind.ABORTED)
            self._check_drained()
        elif not seq.running:
            was_head = self._waiting[0] is seq
            self._queue.remove(seq)
            if was_head and self._state == BUSY and not self._in_boundary:
                self._request_boundary()  # The next request may fit although this one did not.
            self._end(request, FailureKind.ABORTED)
            self._check_drained()
        elif self._state != BUSY:
            self._leave(seq)
            self._end(request, FailureKind.ABORTED)
            self._check_drained()
        elif not seq.aborted:
            seq.aborted = True
            self._aborted.append(seq)
            if not self._in_boundary:
                self._request_boundary()

    def _end(self, request: Request, kind: FailureKind | None) -> None:
        request.state = None
        request.end_t = self._clock.now
        self._on_end(request, kind)

    def _end_requests(self, finished: list[Request]) -> None:
        """Remove aborted requests, and run the callbacks of finished and aborted ones (rule E2 in `base.py`).

        The requests in `finished` have already been removed. Callbacks may abort more requests.
        """
        now: int = self._env._now
        while finished or self._aborted:
            aborted: list[Request] = []
            for seq in self._aborted:
                if seq.running:  # Otherwise it finished at this same boundary.
                    self._leave(seq)
                    aborted.append(seq.request)
            self._aborted.clear()
            for request in (finished + aborted) if aborted else finished:
                request.state = None
                request.end_t = now
            for request in finished:
                self._on_end(request, None)
            for request in aborted:
                self._on_end(request, FailureKind.ABORTED)
            finished = []

    def _boundary(self) -> None:
        """Handle the end of a step: complete it, run callbacks, and then pause or schedule the next.

        Subclasses supply `_complete` and `_schedule`.
        """
        self._clock.enter_step(self._index)
        self.counters.num_wakes += 1
        self._in_boundary = True
        finished = self._complete()
        if self._accepted:
            parts = self._carry + self._accepted
            self._carry = parts % PARTS
            for _ in range(parts // PARTS):
                if not self._accept_token(finished):
                    break
        if finished or self._aborted:
            self._end_requests(finished)
        if self._on_drained:
            self._run_drained()
        self._in_boundary = False
        if self._arriving:
            until = self._step_began_t if self._cost.lag else self._clock.now
            self._queue_visible(until if until > self._launched_t else self._launched_t)
        if self._state == STOPPED or ((self._loads or self._num_pauses) and self._begin_pause_or_load()):
            return
        if not self._schedule():
            self._enter(IDLE)
            if self._arriving:
                self._await_arrival()

    def _rank_imbalance_t(self, batch: int, tokens: int, attention_x2: int, num_chunks: int) -> int:
        """Return the ticks that a prefill step waits for its busiest data-parallel rank (rule E10 in `base.py`)."""
        is_budget_spent = batch + tokens >= self._spec.max_num_batched_tokens
        num_prompts = max(self._wave, num_chunks + len(self._waiting) if is_budget_spent else num_chunks)
        self._wave = num_prompts if is_budget_spent else 0
        return self._cost.crowded(num_prompts, tokens, attention_x2)

    def _duration_with_launch(self, gpu: int, tokens: int, num_seqs: int, chunks: list[Any]) -> int:
        """Return the ticks of a prefill step that starts now, including CPU launch time (rule E6 in `base.py`).

        This also records how long the CPU is then idle, since it may use that time to launch the next step.

        Args:
            gpu: The step's GPU time.
            chunks: The step's (sequence, prefill tokens) pairs.
        """
        cost = self._cost
        # `cost.host` is inlined, because this runs for every step with prefill.
        wait = (cost.floor if tokens <= cost.capture_tokens else cost.eager) + cost.host_seq * num_seqs
        if self._resubmitted:
            wait += self._resubmitted
            gpu += 0 if cost.lag else self._resubmitted
            self._resubmitted = 0
        if cost.lag:
            wait += self._host_owed - self._head_start
            self._host_owed = 0
        duration = gpu if gpu > wait else wait
        self._head_start = duration - wait if wait > 0 else duration
        if cost.blocking:
            now: int = self._env._now
            self._launched_t = launched_t = now + duration - self._head_start
            for seq, _ in self._launched:
                if seq.running and seq.request.first_token_t == now:
                    seq.request.first_token_t = launched_t
            self._launched = chunks[:]
        return duration

    # Draining and shutdown.

    def drain(self, on_drained: Callable[[], None]) -> None:
        """Call `on_drained` as soon as no request is running or waiting."""
        self._on_drained.append(on_drained)
        self._check_drained()

    def _check_drained(self) -> None:
        if not self._in_boundary:  # A boundary makes this check itself when it ends.
            self._run_drained()

    def _run_drained(self) -> None:
        while self._on_drained and not (self.num_waiting or self.num_running):
            self._on_drained.pop(0)()

    def stop(self, kind: FailureKind) -> None:
        """Stop the engine and fail every request with `kind`, keeping the tokens of completed steps."""
        if self._state == STOPPED:
            return
        running = self._halt()
        self._enter(STOPPED)
        self._stop_kind = kind
        ended = [seq.request for seq in running]
        others = [seq.request for seq in (*self._waiting, *self._arriving)]
        ended += sorted(others, key=by_arrival)
        self._waiting.clear()
        self._arriving.clear()
        self._aborted.clear()
        self._loads.clear()
        for request in ended:
            request.state = None
            request.end_t = self._clock.now
            if request.first_token_t > request.end_t:  # A blocking launch was still delaying the token.
                request.first_token_t = request.end_t
        for request in ended:
            self._on_end(request, kind)
        self._check_drained()

    def set_cost(self, cost: CostTable) -> None:
        """Replace the step-time model from the next step on."""
        self._cost = self._validated_cost(cost)
        if self._state == BUSY and not self._in_boundary:
            self._request_boundary()

    def _validated_cost(self, cost: CostTable) -> CostTable:
        """Return `cost` after checking that it has an entry for every batch size."""
        wanted = self._spec.max_num_seqs + 1
        if min(len(cost.base), len(cost.per_context)) < wanted:
            raise UserError(
                f"engine cost: base and per_context hold {len(cost.base)} and {len(cost.per_context)} batch sizes; "
                f"give {wanted} (0 to max_num_seqs)"
            )
        return cost
