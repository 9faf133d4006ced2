"""What the mocks saw, written down without any of Libra's code. Times are those of the event loop."""

from dataclasses import dataclass, field
from pathlib import Path


@dataclass
class Work:
    """A sandbox's start, a tool call or a reward."""

    asked_s: float
    began_s: float | None = None
    ended_s: float | None = None

    @property
    def waited_s(self):
        return self.began_s - self.asked_s

    @property
    def own_s(self):
        return self.ended_s - self.began_s


@dataclass
class EpisodeEntry:
    """An episode of `Chores`.

    Attributes:
        turns: The tokens of each turn. An empty turn means that the context was full.
        version: The oldest weights that it met. It is set when its reward has been computed.
        failure: The fault that made a tool call or the reward raise, or "".
        is_disturbed: Whether it hung, met an outage, or ran out of context.
        original: For a replay, the entry of the episode that it repeats. A replay has no faults of its own.
    """

    prompt: int
    sample: int
    is_held_out: bool
    reset_s: float
    turns: list[tuple[int, ...]] = field(default_factory=list)
    version: int | None = None
    failure: str = ""
    start: Work | None = None
    calls: list[Work] = field(default_factory=list)
    reward: Work | None = None
    is_disturbed: bool = False
    trajectory_id: int = -1
    original: "EpisodeEntry | None" = None


@dataclass
class RequestEntry:
    """A training turn, or a part of one, as an engine served it.

    Attributes:
        cut_s: When the driver closed the connection, if the engine had not ended the request by then.
        versions: The version of each generated token.
        completes_stop: Whether its first token completes a stop string that the previous request began.
    """

    trajectory_id: int
    turn: int
    replica_id: int
    prompt_tokens: int
    received_s: float
    started_s: float | None = None
    first_token_s: float | None = None
    finished_s: float | None = None
    cut_s: float | None = None
    versions: list[int] = field(default_factory=list)
    completes_stop: bool = False
    waited_for_pause: bool = False
    waited_for_trial: bool = False
    num_cache_resets: int = 0


@dataclass
class StepEntry:
    """A train step. samples: `executor.trainer.batch.Sample`s."""

    version: int
    samples: tuple
    started_s: float
    finished_s: float
    has_signal: bool


@dataclass
class Books:
    """The books of one attempt.

    Attributes:
        zero_s: The time at which the run's own clock began.
        record: The attempt's folder, or None if the attempt was killed or did not begin.
        loads: The replica, the version and the end of each weight load.
        saved: The versions of which the trainer wrote a checkpoint.
        engine_faults: The faults that struck an engine.
        errors: The time, text and engine of each error during a weight load.
    """

    zero_s: float = 0.0
    record: Path | None = None
    episodes: list[EpisodeEntry] = field(default_factory=list)
    requests: list[RequestEntry] = field(default_factory=list)
    steps: list[StepEntry] = field(default_factory=list)
    loads: list[tuple[int, int, float]] = field(default_factory=list)
    saved: list[int] = field(default_factory=list)
    engine_faults: list[str] = field(default_factory=list)
    errors: list[tuple[float, str, object]] = field(default_factory=list)
