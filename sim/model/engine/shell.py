"""What both engines do between steps: queueing, aborts, callbacks, pauses, weight loads, draining and stopping.

Sharing this code gives simultaneous events the same order on both. The states are IDLE, BUSY (a step is in flight),
HELD (paused or loading) and STOPPED. `_in_boundary` is set between the end of a step and the scheduling of the next,
when callbacks may call any method. A pause or load begins at once on an idle engine, and otherwise at the end of the
current or next boundary (rule E3).
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final

from simpy.events import Event

from libra.core.errors import UserError
from libra.core.ids import FailureKind
from sim.model.clock import ARRIVAL, KICK, Clock
from sim.model.engine.base import CostTable, EngineCounters, EngineSpec, OnEnd, Request
from sim.model.engine.cost import PARTS
from sim.model.engine.queue import make_queue

IDLE: Final = 0
BUSY: Final = 1
HELD: Final = 2
STOPPED: Final = 3


by_arrival = attrgetter("arrival_index")


class Sequence:
    """A request on an engine: the part of its state that the shell reads."""

    __slots__ = ("aborted", "admit_no", "request", "running", "visible_t")

    def __init__(self, request: Request) -> None:
        self.request = request
        self.running = False
        self.aborted = False
        self.visible_t = -1  # while it is arriving: when the scheduler may see it
        self.admit_no = -1  # number of its latest admission on this engine: the order of the running


class EngineShell(ABC):
    """The base class of both engines. `sim.model.engine.base.Engine` documents the public methods.

    An engine has more than 30 attributes, for which Python keeps no inline values. Slots here and in the subclass
    save the skipping engine a twelfth of its time.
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
        self._waiting: Any = ()  # the queue's items
        self._arriving: deque[Any] = (
            deque()
        )  # submitted, not yet seen by the scheduler (rule E5), in that order
        self._state = IDLE
        self._since: int = clock.now  # begin of the state, or of the step in flight
        self._in_boundary = False
        self._head_start = 0  # ticks that the host has had for the next step when it starts (rule E6)
        self._kick_t = -1  # tick of the pending kick; -1: none
        self._num_pauses = 0
        self._loads: deque[tuple[int, int, Callable[[int], None]]] = deque()
        self._loading = False
        self._cost = self._covering(cost)
        self._on_end = on_end
        self._queue = make_queue(spec.queue_order)
        self._waiting = self._queue.items
        self._aborted: list[Any] = []
        self._on_drained: list[Callable[[], None]] = []
        self._num_arrivals = 0
        self._stop_kind = FailureKind.REFUSED
        self._longest_request = spec.longest_request
        self._step_began_t = -1  # start of the latest step that has ended
        # Of the latest step with prefill and a blocking launch (rule E6): its chunks, and the end of the launch.
        self._launched: list[Any] = []
        self._launched_t = -1
        self._host_owed = 0  # ticks that prompts took from that launch
        self._resubmitted = 0  # ticks of resubmissions that no step has taken yet (rule E9)
        self._wave = 0  # prompts that the attention ranks prefill side by side (rule E10)
        # Rule E8, in parts of a token: what each step in flight adds, and what has not yet made a whole token.
        self._accepted = 0
        self._carry = 0

    # State, time accounting, pauses and weight loads.

    @property
    @abstractmethod
    def num_running(self) -> int:
        """Requests admitted and not preempted."""

    @abstractmethod
    def _schedule(self) -> bool:
        """Rules E4-E6 now; whether a step has started."""

    @abstractmethod
    def _need_boundary(self) -> None:
        """The engine must look at its state at the next step boundary."""

    @abstractmethod
    def _preempt_all(self) -> None:
        """Preempt every running request, newest first. No step is in flight."""

    @abstractmethod
    def _forget_cache(self) -> None:
        """No block of now can be hit any more."""

    # The account of time.

    def _enter(self, state: int) -> None:
        """Account for the state that ends now. A step's own time is counted when it ends."""
        now = self._clock.now
        if self._state == IDLE:
            self.counters.idle_t += now - self._since
        elif self._state == HELD:
            self.counters.paused_t += now - self._since
        if state != BUSY:
            self._head_start = self._host_owed = 0
        self._state = state
        self._since = now

    def _settle_rest(self) -> None:
        if self._state in (IDLE, HELD):
            self._enter(self._state)

    # Rest and start.

    def _kick(self, delay: int = 0) -> None:
        """Look for work after `delay` ticks, unless a kick is due by then; one that is due later is void."""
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
            self._see(self._clock.now)
        if self._schedule():
            self._enter(BUSY)
        elif self._arriving:
            self._await_arrival()

    def _see(self, until: int) -> None:
        """Queue what has become visible up to the tick `until`."""
        arriving = self._arriving
        while arriving and arriving[0].visible_t <= until:
            seq = arriving.popleft()
            seq.visible_t = -1
            self._push(seq)

    def _await_arrival(self) -> None:
        """At rest, with arrivals: look again when the first of them becomes visible."""
        self._kick(max(0, self._arriving[0].visible_t - self._clock.now))

    def _held(self) -> bool:
        """Rule E3: whether the engine holds now instead of scheduling."""
        if self._loads:
            self._begin_load()
            return True
        if self._num_pauses:
            self._enter(HELD)
            return True
        return False

    def _leave_hold(self) -> None:
        self._enter(IDLE)
        if self.num_running or self._waiting or self._arriving:
            self._kick()

    # Pauses and loads.

    def pause(self) -> None:
        """Hold after the step in flight until `resume`. Pauses nest."""
        self._num_pauses += 1
        if self._in_boundary:
            return
        if self._state == IDLE:
            self._enter(HELD)
        elif self._state == BUSY:
            self._need_boundary()

    def resume(self) -> None:
        """End one pause."""
        if not self._num_pauses:
            raise ValueError("resume without a pause")
        self._num_pauses -= 1
        if self._state == HELD and not self._num_pauses and not self._loading and not self._in_boundary:
            self._leave_hold()

    def load_weights(self, version: int, duration_t: int, on_loaded: Callable[[int], None]) -> None:
        """Pause at the next boundary for `duration_t`, then serve `version`; `on_loaded(start tick)`."""
        if duration_t < 0:
            raise ValueError(f"a weight load of {duration_t} ticks")
        self._loads.append((version, duration_t, on_loaded))
        if self._in_boundary or self._loading:
            return
        if self._state == BUSY:
            self._need_boundary()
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
                self._forget_cache()
            on_loaded(start_t)
            if self._state == STOPPED:
                return
            self._loading = False
            if self._loads:
                self._begin_load()
            elif not self._num_pauses:
                self._leave_hold()

        self._clock.wake([loaded], ARRIVAL, duration_t)

    # Requests, step boundaries, draining and stopping.

    # What an implementation gives.

    @abstractmethod
    def _new_sequence(self, request: Request) -> Any:
        """State of a new request."""

    @abstractmethod
    def _arrived(self, seq: Any) -> None:
        """A request was queued while a step is in flight."""

    @abstractmethod
    def _arrived_unseen(self, seq: Any) -> None:
        """A request arrived while a step is in flight; it will be visible at a later boundary."""

    @abstractmethod
    def _leave(self, seq: Any) -> None:
        """Take a running sequence out, release its blocks, write its results."""

    @abstractmethod
    def _complete(self) -> list[Request]:
        """Rule E1 for the step that ends now; the requests that have all their tokens, out, oldest first."""

    @abstractmethod
    def _accept_token(self, finished: list[Request]) -> bool:
        """One round of rule E8, which adds to `finished`; False if nothing decodes or its blocks lack."""

    @abstractmethod
    def _halt(self) -> list[Any]:
        """Count what ended of the step in flight, drop the rest; all running sequences, oldest first, out."""

    @property
    def num_waiting(self) -> int:
        """Requests queued, those that the scheduler cannot see yet included."""
        return len(self._waiting) + len(self._arriving)

    # Requests.

    def submit(self, request: Request) -> None:
        """Queue a request, or end it at once if it can never fit or the engine has stopped."""
        request.arrival_index = self._num_arrivals
        self._num_arrivals += 1
        request.submitted_t = self._env._now
        failure = self._refusal(request)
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
            self._submit_unseen(seq, per_token, wait)
            return
        self._queue.push(seq)
        if self._in_boundary:
            return
        state = self._state
        if state == BUSY:
            self._arrived(seq)
        elif state == IDLE:
            self._kick()

    def _submit_unseen(self, seq: Any, per_token: int, wait: int) -> None:
        """Rule E5: the scheduler sees it later, and no earlier than what was submitted before it."""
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
            self._arrived_unseen(seq)
        elif self._state == IDLE:
            self._await_arrival()

    def _push(self, seq: Any) -> None:
        self._queue.push(seq)

    def _refusal(self, request: Request) -> FailureKind | None:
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
        """End a request: at once when it waits or no step is in flight, else at the next boundary."""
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
                self._need_boundary()  # the next in the queue may fit where this one did not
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
                self._need_boundary()

    def _end(self, request: Request, kind: FailureKind | None) -> None:
        request.state = None
        request.end_t = self._clock.now
        self._on_end(request, kind)

    def _end_requests(self, finished: list[Request]) -> None:
        """Rule E2 for requests that have left already: aborted ones leave, callbacks run, which may abort more."""
        now: int = self._env._now
        while finished or self._aborted:
            aborted: list[Request] = []
            for seq in self._aborted:
                if seq.running:  # else it has finished at this very boundary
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
        """A step has ended: the rules in their order. `_complete` and `_schedule` are the implementation's."""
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
            self._see(until if until > self._launched_t else self._launched_t)
        if self._state == STOPPED or ((self._loads or self._num_pauses) and self._held()):
            return
        if not self._schedule():
            self._enter(IDLE)
            if self._arriving:
                self._await_arrival()

    def _crowded(self, batch: int, tokens: int, attention_x2: int, num_chunks: int) -> int:
        """Rule E10: ticks that the fullest attention rank adds to a step with prefill."""
        is_budget_spent = batch + tokens >= self._spec.max_num_batched_tokens
        num_prompts = max(self._wave, num_chunks + len(self._waiting) if is_budget_spent else num_chunks)
        self._wave = num_prompts if is_budget_spent else 0
        return self._cost.crowded(num_prompts, tokens, attention_x2)

    def _with_host(self, gpu: int, tokens: int, num_seqs: int, chunks: list[Any]) -> int:
        """Rule E6: ticks of a step with prefill that begins now; what the host has left of it, it has for the
        next. `chunks` are the step's (sequence, tokens).
        """
        cost = self._cost
        # `cost.host`, without the call: this runs once a step with prefill.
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

    # End of life.

    def drain(self, on_drained: Callable[[], None]) -> None:
        """Call back once nothing runs or waits."""
        self._on_drained.append(on_drained)
        self._check_drained()

    def _check_drained(self) -> None:
        if not self._in_boundary:  # a boundary looks at its end
            self._run_drained()

    def _run_drained(self) -> None:
        while self._on_drained and not (self.num_waiting or self.num_running):
            self._on_drained.pop(0)()

    def stop(self, kind: FailureKind) -> None:
        """End at once: every request ends with `kind`, tokens of completed steps are kept."""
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
            if request.first_token_t > request.end_t:  # a launch still held it back
                request.first_token_t = request.end_t
        for request in ended:
            self._on_end(request, kind)
        self._check_drained()

    def set_cost(self, cost: CostTable) -> None:
        """Change the step times from the next step on."""
        self._cost = self._covering(cost)
        if self._state == BUSY and not self._in_boundary:
            self._need_boundary()

    def _covering(self, cost: CostTable) -> CostTable:
        """The cost table, if it has an entry for every batch."""
        wanted = self._spec.max_num_seqs + 1
        if min(len(cost.base), len(cost.per_context)) < wanted:
            raise UserError(
                f"engine cost: base and per_context hold {len(cost.base)} and {len(cost.per_context)} batch sizes; "
                f"give {wanted} (0 to max_num_seqs)"
            )
        return cost


# Former base classes, whose names were released.
Holds = EngineShell
