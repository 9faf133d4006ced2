"""The inside of a mock engine: vLLM's continuous batching with steps of one fixed duration, and the mock model."""

import asyncio
import math
import re

from libra.core.ids import REQUEUE_ID_STEP
from tests.support.whole_system import tokens
from tests.support.whole_system.books import RequestEntry

_SETTLE_S = 1e-7
"""What the driver sends at the instant of a step boundary still takes part in the next step."""
_PROMPT = re.compile(r"\d+\.(\d+)\.")
_TURN_ID = re.compile(r"(\d+)\.(\d+)\.\d+")


class Sequence:
    """One request. `messages` receives the stream's messages, and None at its end.

    Attributes:
        prompt: The number of its prompt, or None if the context is none of the environment's.
        entry: Its row in the books, which only a training turn has.
        sent_s: The time of its last message, or of its arrival.
    """

    def __init__(self, body, scene, replica_id):
        self.name, self.context = f"generate-tokens-{body['request_id']}", body["token_ids"]
        self.messages = asyncio.Queue()
        self.generated, self.stamps, self.num_sent = [], [], 0
        self.sent_s, self.is_stalled = _now(), False
        self._max_tokens = body["sampling_params"]["max_tokens"]
        self._stops = body["sampling_params"].get("stop", ())
        ids = _TURN_ID.match(body["request_id"])
        trajectory_id, turn = map(int, ids.groups()) if ids else (0, 0)
        self.entry = RequestEntry(trajectory_id, turn, replica_id, len(self.context), _now())
        if ids and ids.end() == len(body["request_id"]):
            scene.books.requests.append(self.entry)
        self._digest = tokens.digest(self.context, scene.job.random_stream(trajectory_id))
        self.prompt = self._turn = None
        text = "".join("w" if tokens.is_generated(each) else chr(each) for each in self.context)
        if not body["sampling_params"].get("ignore_eos") and (found := _PROMPT.match(text)):
            self.prompt = int(found[1])
            group = scene.job.scripts[self.prompt]
            script = group[trajectory_id % REQUEUE_ID_STEP % len(group)]
            # A trial does not name its trajectory, so its script may be another sample's, with fewer turns.
            self._turn = script.turns[len(re.findall(f"{tokens.PAYLOAD}+", text)) % len(script.turns)]
            self._num_before = len(text) - len(text.rstrip("w"))

    def generate(self, version, stamp):
        """Append one token, and return the finish reason, if any."""
        token = tokens.word(version, self._digest)
        if self._turn:
            position = self._num_before + len(self.generated) + 1
            token = self._turn.mark_at(position) or token
            if self._stops and not self.generated:
                self.entry.completes_stop = position == self._turn.action_tokens
        self._digest = tokens.digest([token], self._digest)
        self.generated.append(token)
        self.stamps.append(stamp)
        self.entry.versions.append(version)
        # Like vLLM, it looks for stop strings only in this request's output.
        if token == tokens.STOP or tokens.Tokenizer().decode(self.generated[-2:]) in self._stops:
            return "stop"
        return "length" if len(self.generated) >= self._max_tokens else None


class Scheduler:
    """Runs the sequences of one engine, which it asks for its weights and its fault."""

    def __init__(self, engine, step_s, max_num_seqs, stream_interval):
        self._engine, self._step_s = engine, step_s
        self._max_num_seqs, self._stream_interval = max_num_seqs, stream_interval
        self.waiting, self.running, self._aborted = [], [], []
        self.is_going_to_sleep = False
        self.is_paused, self.num_generated = False, 0
        self._sent_s = self._resumed_s = 0.0
        self.at_rest = asyncio.Event()
        self.at_rest.set()

    def add(self, sequence):
        self.waiting.append(sequence)
        sequence.entry.waited_for_pause = self.is_paused
        self._wake()

    def close(self, sequence):
        """Drop a sequence whose connection has closed."""
        if sequence.entry.finished_s is None:
            sequence.entry.cut_s = _now()
        self._check_silence(sequence)
        self._remove(sequence)

    def _check_silence(self, sequence):
        """Check that the driver has not waited too long for a message."""
        scene = self._engine.scene
        # Before its first token a request may be queued, so any message of the engine is a sign of life.
        quiet_s = _now() - max(sequence.sent_s, self._resumed_s, 0 if sequence.num_sent else self._sent_s)
        limit_s = scene.job.get("executor.engines.silence_timeout_s", math.inf)
        may_be_loading = self.is_paused or self._engine.fault == "hangs"
        scene.require(quiet_s < 1.25 * limit_s or may_be_loading, "a silent stream is not cut", quiet_s)

    def _remove(self, sequence):
        for queue in (self.waiting, self.running):
            if sequence in queue:
                queue.remove(sequence)

    def abort(self, names=None):
        """End the named sequences, or all: at once like vLLM's front end, or with the step like the simulator."""
        waits = self._engine.scene.job.must_agree and not (self.is_going_to_sleep or self.at_rest.is_set())
        for sequence in (*self.running, *self.waiting):
            if names is not None and sequence.name not in names:
                continue
            self._check_silence(sequence)
            if waits and sequence in self.running:
                self._aborted.append(sequence)
            else:
                self._end(sequence, self._message(sequence, "abort"))

    def pause(self):
        """Begin no further step. `at_rest` is set when the current one has ended."""
        self.is_paused = True
        for sequence in self.waiting:
            sequence.entry.waited_for_pause = True

    def resume(self):
        self.is_paused = self.is_going_to_sleep = False
        self._resumed_s = _now()
        self._wake()

    def disconnect(self):
        for sequence in (*self.running, *self.waiting):
            sequence.messages.put_nowait(ConnectionResetError("the engine has exited"))
        self.running, self.waiting = [], []

    def _wake(self):
        if self.at_rest.is_set():
            self.at_rest.clear()
            asyncio.get_running_loop().call_later(_SETTLE_S, self._begin_step)

    def _begin_step(self):
        fault = self._engine.fault
        if self.is_paused or fault in ("silent", "hangs") or not (self.running or self.waiting):
            self.at_rest.set()
            return
        while self.waiting and len(self.running) < self._max_num_seqs:
            self.running.append(self.waiting.pop(0))
            self.running[-1].entry.started_s = _now()
        if any("trial" in each.name for each in self.running):
            for sequence in self.waiting:
                sequence.entry.waited_for_trial = True
        step_s = self._step_s * (10 if fault == "slow" else 1)
        asyncio.get_running_loop().call_later(step_s - _SETTLE_S, self._end_step)

    def _end_step(self):
        engine = self._engine
        self.num_generated += len(self.running)
        for sequence in list(self.running):
            if engine.fault == "stalls" and sequence.num_sent:
                engine.fault, sequence.is_stalled = "", True
            if sequence.is_stalled:
                continue
            if error := engine.stream_error(sequence):
                self._end(sequence, {"error": {"message": error, "code": 500}})
            elif reason := sequence.generate(engine.weights, engine.stamp):
                self._end(sequence, self._message(sequence, reason))
            elif (
                not sequence.num_sent or len(sequence.generated) - sequence.num_sent >= self._stream_interval
            ):
                sequence.messages.put_nowait(self._message(sequence, None))
        while self._aborted:
            if (sequence := self._aborted.pop(0)) in self.running:
                self._end(sequence, self._message(sequence, "abort"))
        asyncio.get_running_loop().call_later(_SETTLE_S, self._begin_step)

    def _end(self, sequence, message):
        self._remove(sequence)
        sequence.entry.finished_s = _now()
        sequence.messages.put_nowait(message)
        sequence.messages.put_nowait(None)

    def _message(self, sequence, finish_reason):
        job, entry, first = self._engine.scene.job, sequence.entry, sequence.num_sent
        new, sequence.num_sent = sequence.generated[first:], len(sequence.generated)
        sequence.sent_s = self._sent_s = _now()
        logprobs = {"token_logprobs": [tokens.logprob(each) for each in new]}
        choice = {"token_ids": new, "logprobs": logprobs, "finish_reason": finish_reason}
        if job.has_weight_versions:
            stamps = enumerate(sequence.stamps) if finish_reason else ()
            choice["weight_versions"] = [{"version": stamp, "start": i, "end": i + 1} for i, stamp in stamps]
        message = {"choices": [choice]}
        if new and not first:
            entry.first_token_s = _now()
            if job.reports_queue_time:
                message["metrics"] = {"queue_time_ms": 1e3 * (entry.started_s - entry.received_s)}
        return message


def _now():
    return asyncio.get_running_loop().time()
