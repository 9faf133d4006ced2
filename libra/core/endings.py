"""The reasons why an episode of a training job can end."""

from enum import StrEnum
from typing import Final


class Ending(StrEnum):
    """Why an episode ended. docs/reference/rewards.md describes each reason."""

    ANSWER = "answer"
    TURNS = "turns"
    TOKENS = "tokens"
    CONTEXT = "context"
    TIME = "time"
    TOOL_CALL = "tool_call"
    NO_VERDICT = "no_verdict"
    BROKE_GRADER = "broke_grader"
    GRADER_TIMEOUT = "grader_timeout"
    FAILED = "failed"
    NODE_LOST = "node_lost"
    INTERRUPTED = "interrupted"


AT_A_LIMIT: Final = (Ending.TURNS, Ending.TOKENS, Ending.CONTEXT, Ending.TIME)
SAMPLED_AGAIN: Final = (Ending.NODE_LOST, Ending.INTERRUPTED)
"""The endings after which an episode's whole group is sampled again."""
