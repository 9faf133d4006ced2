"""A reader for SkyRL's `dumped_evals/global_step_N_evals/SOURCE.jsonl`.

`dump_per_dataset_eval_results` writes these files.
"""

from typing import Any, Final

from libra.system.tables.names import items_of, value_at
from libra.workloads.formats.messages import decoded
from libra.workloads.formats.rollouts.record import Rollout, divided, identity_of, turns_of_spans
from libra.workloads.formats.rollouts.text import Texts

NAME: Final = "dump of SkyRL"
KEYS: Final = ("input_prompt", "output_response")
ALSO_READ: Final = ("score",)
HAS_BATCHES: Final = True


def read(record: Any, texts: Texts) -> Rollout:
    """Parse one SkyRL dump record into a rollout, raising `BadMessage` if it is malformed."""
    prompt, score = value_at(record, "input_prompt"), decoded(value_at(record, "score"))
    turns = texts.turns(prompt, value_at(record, "output_response") or "")
    rewards = items_of(score)
    if rewards and turns:  # There is one reward per response token, which gives the response length.
        turns = turns_of_spans([(False, turns[0].prompt_tokens), *divided(len(rewards), turns)], turns)
    if rewards and all(isinstance(each, int | float) for each in rewards):
        score = sum(rewards)
    return Rollout(turns, prompt=identity_of(prompt), reward=score)
