"""GRESO (arXiv 2506.02177), which skips prompts whose recent groups had all-equal rewards.

This is an admission policy for `dynamic_sampling`. A prompt whose last z groups all had equal rewards is
rolled out with probability p ** z, but at least 1 %. Easy prompts (high rewards) and hard prompts (low rewards) each
have their own p. After every step, p is adjusted to steer the fraction of equal-reward groups toward a target.
The constants come from the authors' code.

Differences from the paper: Libra replaces each dropped group immediately, so there are no sampling rounds
whose size could adapt. The decision to skip a prompt is made when it is fetched, which may be a batch before
it starts.
"""

# pyright: reportUnknownMemberType=false

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from libra import api

_TARGET_SHARES = {"easy": 1 / 3, "hard": 2 / 3}
_INITIAL_P, _MIN_P, _MAX_P, _P_STEP = 0.5, 0.05, 0.95, 0.01
_MIN_CHANCE = 0.01


@dataclass(frozen=True)
class GresoConfig(api.AdmissionConfig):
    target: float = 0.25
    """The target fraction of rolled-out groups whose rewards are all equal."""
    easy_reward: float = 0.5
    """The reward at or above which a group with all-equal rewards counts as easy rather than hard."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 <= self.target <= 1:
            raise ValueError(f"target must lie in [0, 1], got {self.target}")


class Greso(api.Admission):
    def __init__(self, config: GresoConfig, rng: Any) -> None:
        super().__init__(config, rng)
        self.config, self.rng = config, rng
        self.p = dict.fromkeys(_TARGET_SHARES, _INITIAL_P)
        self.streaks: dict[int, tuple[str, int]] = {}  # By prompt: the last outcome and its streak length.
        self.outcomes: Counter[str] = Counter()  # Group outcomes since the last train step.
        # Whether any prompt has recurred. Until then, p has no effect and is not adjusted.
        self.has_repeated = False
        # By trajectory: its group's prompt, size and rewards so far.
        self.origins: dict[int, tuple[int, int, list[float]]] = {}

    def state_dict(self) -> dict[str, Any]:
        return {"p": self.p, "streaks": self.streaks}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.p, self.streaks = state["p"], state["streaks"]

    def on_event(self, now: float, event: api.Event, view: api.ClusterView) -> Iterator[api.Action]:
        if isinstance(event, api.TrajectoryArrived) and event.sample_index == event.group_size - 1:
            self.has_repeated |= event.prompt_id in self.streaks
            outcome, count = self.streaks.get(event.prompt_id, ("mixed", 0))
            if outcome in self.p and self.rng.random() > max(self.p[outcome] ** count, _MIN_CHANCE):
                yield api.SkipGroup(event.group_id, f"likely to be too {outcome}")
            else:
                origin = event.prompt_id, event.group_size, list[float]()
                self.origins |= {each.trajectory_id: origin for each in view.groups[event.group_id].members()}
        elif isinstance(event, api.TrajectoriesDropped):
            for key in event.trajectory_ids:
                self.origins.pop(key, None)
        elif isinstance(event, api.TrajectoryScored) or (
            isinstance(event, api.TrajectoryFinished) and not event.awaits_reward
        ):
            self.note(event.trajectory_id, event.reward)
        elif isinstance(event, api.TrainStepFinished):
            self.adjust()
        yield from super().on_event(now, event, view)

    def note(self, trajectory_id: int, reward: float) -> None:
        if trajectory_id not in self.origins:
            return
        prompt, size, rewards = self.origins.pop(trajectory_id)
        rewards.append(reward)
        if len(rewards) == size:
            outcome = "easy" if reward >= self.config.easy_reward else "hard"
            if any(each != reward for each in rewards):
                outcome = "mixed"
            last, count = self.streaks.get(prompt, (outcome, 0))
            self.streaks[prompt] = outcome, count + 1 if outcome == last else 1
            self.outcomes[outcome] += 1

    def adjust(self) -> None:
        """Tune how often prompts that tend to get all-equal rewards are rolled out, after a train step.

        Easy and hard prompts are tuned separately. The rollout probability falls if the step had too many
        equal-reward groups of that kind, and rises otherwise.
        """
        if self.has_repeated and (total := self.outcomes.total()):
            for outcome, share in _TARGET_SHARES.items():
                step = -_P_STEP if self.outcomes[outcome] >= share * self.config.target * total else _P_STEP
                self.p[outcome] = min(max(self.p[outcome] + step, _MIN_P), _MAX_P)
        self.outcomes.clear()
