"""Which sampling settings keep a turn whole. `tests/property/test_cut_turns.py` tests where a cut turn ends."""

import pytest

from libra.core.continuation import Continuation, inexact_settings

INEXACT = {
    "seed": 0,
    "n": 2,
    "presence_penalty": 0.5,
    "frequency_penalty": -1,
    "min_tokens": 4,
    "bad_words": ["no way"],
    "structured_outputs": {"regex": "a+"},
    "thinking_token_budget": 0,
    "repetition_detection": {"max_pattern_size": 3},
    "prompt_logprobs": 0,
    "extra_args": {"for_a_logits_processor": 1},
    "of_a_later_release": True,
}


@pytest.mark.parametrize("name", INEXACT)
def test_a_setting_that_is_not_known_to_be_exact_is_named(name):
    assert inexact_settings({"temperature": 1.0, "repetition_penalty": 1.3, name: INEXACT[name]}) == [name]


def test_unused_settings_and_a_seed_under_greedy_sampling_are_exact():
    assert inexact_settings(dict.fromkeys(INEXACT)) == []
    assert inexact_settings({"n": 1, "frequency_penalty": 0.0, "min_tokens": 0, "bad_words": []}) == []
    assert inexact_settings({"temperature": 0.0, "seed": 7}) == []


def test_only_the_tokens_near_a_cut_are_decoded():
    lengths = []

    def decode(token_ids):
        lengths.append(len(token_ids))
        return bytes(token_ids).decode()

    continuation = Continuation(b"?" + b"a" * 50_000, 50_000, (), ("END",), decode)
    assert continuation.ending(b"a" * 4096, "length", 4096) == (4096, "length")
    assert 0 < sum(lengths) < 200
