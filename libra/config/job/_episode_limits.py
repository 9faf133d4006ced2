"""Gives a real job's simulated trajectories the limits that its episodes have."""

from dataclasses import asdict
from typing import Final, NamedTuple, cast

from libra.config._reading.origin import Origin, Rank
from libra.config.document import Document
from libra.config.job._executor_block import executor_settings
from libra.config.job._origins import given_size
from libra.config.schema import HeterogeneousRolloutConfig
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import UserError
from libra.workloads._shaping.episodes import EpisodeLimits

_LIMITS: Final = "workload.limits"
_ORIGIN: Final = Origin("the real job's limits", Rank.DEFAULT)
_USUAL_CONTEXT: Final = cast(int, HeterogeneousRolloutConfig.__dataclass_fields__["max_model_len"].default)


class _Setting(NamedTuple):
    """A limit of an environment, and the key under `workload.environment` that changes it. 0 is no limit."""

    default: int = 0
    key: str = ""


class _Environment(NamedTuple):
    turns: _Setting = _Setting()
    turn_tokens: _Setting = _Setting()
    prompt_tokens: _Setting = _Setting()


_ONE_TURN: Final = _Setting(1)
_OF_TURN: Final = _Setting(0, "max_turn_tokens")
_OF_DIALOGUE: Final = _Setting(0, "dialogue.max_turn_tokens")
BUILT_IN: Final = {
    "agent": _Environment(_Setting(256, "max_calls")),
    "arithmetic": _Environment(_Setting(3, "max_turns"), _OF_TURN),
    "cipher": _Environment(_ONE_TURN, _Setting(4, "answer_length")),
    "code_agent": _Environment(_Setting(5, "max_turns"), _OF_TURN),
    "compare": _Environment(_ONE_TURN, _Setting(8, "max_turn_tokens")),
    "dapo_math": _Environment(_Setting(1, "dialogue.max_turns"), _OF_DIALOGUE),
    "dataset": _Environment(_ONE_TURN),
    "gsm8k": _Environment(_ONE_TURN, _OF_DIALOGUE),
    "lookup": _Environment(_ONE_TURN, _Setting(8, "max_turn_tokens")),
    "r2e_gym": _Environment(_Setting(4, "max_turns"), _OF_TURN, _Setting(0, "max_prompt_tokens")),
    "search_r1": _Environment(_Setting(5, "dialogue.max_turns"), _OF_DIALOGUE),
}
"""The simulator cannot import the environments, so a test compares this table with them."""


def with_episode_limits(document: Document, *, runs: bool) -> Document:
    """Return the document with `workload.limits` set from the executor's and the environment's. Raises UserError.

    runs: the executor reads it. Otherwise a stored configuration stays as it is, because a replay needs that.
    """
    has_episodes = value_at(document, "workload.kind") == "environment"
    if not has_episodes or document.tree.get("executor") is None or (document.stored and not runs):
        return document
    # Played lengths are forced on the engines, whatever the limits are.
    limits = None if executor_settings(document).playback else asdict(real_limits(document))
    return set_derived(document, _LIMITS, limits, "executor.sampling, workload.environment and max_model_len")


def set_derived(document: Document, key: str, value: object, source: str) -> Document:
    """Return the document with a value that follows from `source`. Raises UserError if it gives another."""
    given = value_at(document, key)
    if given == value:
        return document
    if given is not None and not document.stored and origin_at(document, key) != _ORIGIN:
        problem = f"follows from {source} in a real job; leave it out"
        raise UserError(problem, place=origin_at(document, key), key=key)
    document = document.copy()
    document.replace(key, value, _ORIGIN)
    return document


def real_limits(document: Document, max_new_tokens: int = 0) -> EpisodeLimits:
    """The limits of a user's own environment are in its code, so only the executor's are known.

    max_new_tokens: in place of that of training.
    """
    kind = "cipher" if value_at(document, "workload.environment") is None else _own(document, "kind")
    environment = BUILT_IN.get(str(kind), _Environment())
    turns, turn_tokens, prompt_tokens = (_value(document, each) for each in environment)
    sampled_tokens = max_new_tokens or executor_settings(document).sampling.max_new_tokens
    return EpisodeLimits(
        max_turn_tokens=min(sampled_tokens, turn_tokens or sampled_tokens),
        max_turns=turns or None,
        max_prompt_tokens=prompt_tokens or None,
        max_context_tokens=given_size(document, "heterogeneous_rollout.max_model_len") or _USUAL_CONTEXT,
    )


def _own(document: Document, key: str) -> object:
    return value_at(document, f"workload.environment.{key}")


def _value(document: Document, setting: _Setting) -> int:
    if not setting.key:
        return setting.default
    return given_size(document, f"workload.environment.{setting.key}", setting.default)
