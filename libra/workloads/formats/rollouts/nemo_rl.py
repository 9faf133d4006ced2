"""A reader for NeMo RL's rollout dumps, `train_data_stepN.jsonl`.

NeMo RL's `log_batched_dict_as_jsonl` wraps each value in a one-element list.
"""

from typing import Any, Final

from libra.system.tables.names import items_of, value_at
from libra.workloads.formats.messages import BadMessage, Turn, called_in, decoded, failure_in, text_of
from libra.workloads.formats.rollouts.record import (
    Rollout,
    count_of,
    identity_of,
    spans_of_mask,
    turns_of_spans,
)
from libra.workloads.formats.rollouts.text import Texts

NAME: Final = "dump of NeMo RL"
KEYS: Final = ("rewards", "input_lengths", "idx")
ALSO_READ: Final = ("content", "token_ids", "token_loss_mask", "filtered_rewards")
HAS_BATCHES: Final = True


def read(record: Any, texts: Texts) -> Rollout:
    """Parse one NeMo RL dump record into a rollout, raising `BadMessage` if it is malformed."""
    mask = items_of(_value(record, "token_loss_mask"))
    if not mask:
        raise BadMessage("has no token_loss_mask, without which its messages have no speakers")
    num_tokens = count_of(_value(record, "input_lengths"), "input_lengths")  # The rest is padding.
    contents = [text_of(each) for each in items_of(_value(record, "content"))]
    turns = turns_of_spans(spans_of_mask(mask[:num_tokens]))
    opening = items_of(_value(record, "token_ids"))[: turns[0].prompt_tokens] if turns else []
    # With dynamic sampling, `filtered_rewards` is the reward that belongs to this row.
    kept_reward = _value(record, "filtered_rewards")
    return Rollout(
        _with_tool_names(turns, contents),
        is_counted=True,
        prompt=identity_of(opening or contents[0]) if opening or contents else "",
        reward=_value(record, "rewards") if kept_reward is None else kept_reward,
    )


def _value(record: Any, key: str) -> Any:
    value = decoded(value_at(record, key))
    batch = items_of(value)
    return batch[0] if len(batch) == 1 else value


def _with_tool_names(turns: list[Turn], contents: list[str]) -> list[Turn]:
    """Fill in each turn's tool name and outcome from the message texts in `contents`.

    The texts must be a prompt, then alternating model and environment messages. If their count does not fit,
    the turns are returned unchanged.
    """
    if len(contents) // 2 != len(turns):
        return turns
    replies = [*contents[2::2], ""]
    return [
        turn._replace(tool_name=called_in(generated) or turn.tool_name, tool_ok=not failure_in(reply))
        for turn, generated, reply in zip(turns, contents[1::2], replies, strict=False)
    ]
