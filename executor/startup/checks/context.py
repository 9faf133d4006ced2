"""Checks that a context which Libra chose holds every prompt, as the environment and chat template render it.

The context follows from the data's columns, but an environment or a template may add any text to them.
"""

from collections.abc import Iterable

from libra.config.unchecked import origin_at
from libra.core.errors import UserError
from libra.job.choices import CHOSEN
from libra.job.deriving.context import CONTEXT, longest_trainable
from libra.job.resolved import Resolved


def longest_choice(resolved: Resolved) -> int:
    """Return the longest context that Libra could have chosen instead of the job's, or 0 if there is none.

    A resumed run has none, and neither has a job that gives its context.
    """
    if origin_at(resolved.document, CONTEXT) != CHOSEN or resolved.executor.playback:
        return 0
    limit = longest_trainable(resolved.spec)
    return limit if limit > resolved.experiment.heterogeneous_rollout.max_model_len else 0


def require_room(resolved: Resolved, lengths: Iterable[int], turn_tokens: int, source: str) -> None:
    """Raise UserError if a prompt would be skipped, or its answer cut, although Libra could have chosen more.

    Args:
        lengths: The tokens of the longest prompts of `source`.
    """
    context, limit = resolved.experiment.heterogeneous_rollout.max_model_len, longest_choice(resolved)
    longest = max((each for each in lengths if each < limit), default=0)
    if longest and longest + turn_tokens > context:
        raise UserError(
            f"Libra chose {context:,}, but a prompt of {source} has {longest:,} tokens, and its answer up to "
            f"{turn_tokens:,}",
            key=CONTEXT,
            fix=f"set it to {min(limit, longest + turn_tokens)}, or to less to cut or skip such prompts",
        )
