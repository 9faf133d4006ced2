"""A turn ends where its action ends, and half an action is none."""

import numpy as np
import pytest

from executor.tasks._prompts.actions import action_end
from executor.tasks.episodes import Episode, TurnTokens
from tests.support.scripted import in_turns, repair_task, search_task, train, trained_text
from tests.unit.executor.tasks.agents import test_agents

SEARCH, ANSWER = "<search> tower </search>", "<answer> Eiffel </answer>"
CALL = '<tool_call>{"name": "search", "arguments": {"query": "</tool_call>"}}</tool_call>'


@pytest.mark.parametrize(
    ("action", "rest"),
    [
        (ANSWER, SEARCH),
        (SEARCH, ANSWER),
        (ANSWER, ANSWER),
        (f"{CALL}\n{CALL}", f" It says 7. {CALL}"),
        (f"<think>{ANSWER}</think>{SEARCH}", "<think>more</think>"),
        (f"{ANSWER}</think>{SEARCH}", "."),
        (f"I give my <answer> later. {SEARCH}", ANSWER),
        ("<function=search><parameter=query></function></parameter></function>", "<result>"),
        ("", f"{CALL}<tool_call>{{"),
        ("", f"<think>{ANSWER}"),
    ],
)
def test_where_an_action_ends(action, rest):
    assert action_end(action + rest, ["search"], has_answer=True) == len(action)


@pytest.mark.parametrize("chat", [False, True])
def test_a_right_answer_earns_its_reward_if_the_model_writes_on(tmp_path, chat):
    script = in_turns(SEARCH, f"{ANSWER}\n\nQuestion: who wrote Faust?\n<answer> Goethe </answer>")
    run = train(tmp_path, search_task(tmp_path, dialogue={"chat": chat, "max_turns": 4}), script)
    assert (run.steps[0]["reward_mean"], trained_text(run)) == (1, SEARCH + ANSWER)


@pytest.mark.parametrize(
    ("half", "rest", "settings"),
    [
        ("<shell>rm -rf build", "/tmp</shell>", {}),
        ("; rm -rf build", "/tmp", {"bare_command": "sh -c {text}"}),
    ],
)
def test_a_command_that_was_cut_off_does_not_run(tmp_path, half, rest, settings):
    turns = in_turns(
        half.rjust(200, "x") + rest, "<shell>test -d build && echo $((6*7))</shell>", "<submit></submit>"
    )
    run = train(tmp_path, repair_task(tmp_path, **settings), turns)
    context = bytes(int(each) for each in run.trainer.batches[1].samples[0].tokens if each < 256).decode()
    assert "the turn ended before the call did" in context
    assert "\n42\n" in context


def test_an_answer_that_turn_start_opens_needs_no_closing_tag(tmp_path):
    task = search_task(tmp_path, dialogue={"chat": False, "turn_start": "<answer>"})
    assert train(tmp_path, task, in_turns("Eiffel")).steps[0]["reward_mean"] == 1
    cut = train(tmp_path, task, in_turns("Eiffel Tower"), "executor.sampling.max_new_tokens=6", out="cut")
    assert (cut.steps[0]["reward_mean"], cut.steps[0]["endings"]) == (0, {"tokens": 2})


def test_an_outside_agent_is_not_trained_on_the_result_that_it_invents(tmp_path, monkeypatch):
    monkeypatch.setattr(test_agents, "CALL", f"{test_agents.CALL}\nIt printed 7.")
    run = test_agents.train(tmp_path, ["use_tools"])
    (sequence,) = test_agents.sequences(run)
    assert "printed" not in sequence
    assert sequence.count("</tool_call>]") >= 2


def test_a_shortened_turn_keeps_the_experts_of_its_tokens():
    episode = Episode(0, 0, 0, None)
    episode.extend_prompt([1, 2])
    for rows in (np.arange(4), np.arange(4, 7)):  # Two attempts of three tokens each.
        episode.extend_generated(TurnTokens([7] * 3, [0.0] * 3, [0] * 3, rows))
    episode.shorten_turn(2)
    assert (episode.tokens, episode.versions) == ([1, 2, 7, 7], [-1, -1, 0, 0])
    assert np.concatenate(episode.routed_experts).tolist() == [0, 1, 2]
