"""A turn ends where its action ends, and half an action is none."""

import numpy as np
import pytest

from executor.tasks.episodes import Episode, TurnTokens
from executor.tasks.prompts.actions import action_end
from libra.record.reader import Run
from tests.support.fake_run import STOP
from tests.support.scripted import in_turns, read_rows, repair_task, search_task, train, trained_text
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
    episode.sequence.truncate(4)
    assert (episode.tokens, episode.sequence.versions) == ([1, 2, 7, 7], [-1, -1, 0, 0])
    assert np.concatenate(episode.sequence.routed_experts).tolist() == [0, 1, 2]


RAMBLE = " and so on" * 100
PENALTY = "executor.overlong={penalty: 1, mask: true}"


def last_sample(run):
    return run.trainer.batches[1].samples[-1]


def test_text_after_an_action_is_counted_and_penalised_but_neither_trained_nor_masked(tmp_path, capsys):
    sets = (PENALTY, "executor.evaluation.data_path=q.jsonl")
    run = train(tmp_path, search_task(tmp_path), in_turns(ANSWER + RAMBLE), *sets)
    (step,), evaluation = run.steps, read_rows(run.root / "eval.jsonl")[-1]
    for row in (step, evaluation):
        assert (row["output_tokens_mean"], row["after_action_tokens_mean"]) == (200, 200 - len(ANSWER))
        assert (row["truncated_fraction"], row["reward_mean"], set(row["endings"])) == (1, 1, {"answer"})
    assert (step["length_penalty_mean"], step["masked_fraction"]) == (1, 0)
    assert (trained_text(run), last_sample(run).reward) == (ANSWER, 0)
    recorded = Run.open(run.outcome.attempt).trajectories.query("place == 'trained'")
    assert list(recorded.output_tokens - recorded.after_action_tokens) == [len(ANSWER)] * 2
    printed = capsys.readouterr().err
    assert "length 200.0 | after actions 175.0 | truncated 100%" in printed
    assert "was cut off" not in printed


def test_an_earlier_turns_text_after_its_call_is_penalised_in_proportion(tmp_path):
    run = train(tmp_path, search_task(tmp_path), in_turns(SEARCH.ljust(179, "x"), ANSWER), PENALTY)
    (step,) = run.steps
    assert (step["truncated_fraction"], step["after_action_tokens_mean"]) == (0, 180 - len(SEARCH))
    assert step["length_penalty_mean"] == pytest.approx(0.5)
    assert ord("x") not in last_sample(run).tokens[-200:]


@pytest.mark.parametrize(("rest", "trained"), [("", ""), ("\n", "\n"), (".", ""), ("\n```\n", "")])
def test_a_turn_that_ends_properly_is_trained_on_its_end_of_turn_token(tmp_path, rest, trained):
    run = train(tmp_path, search_task(tmp_path), in_turns(SEARCH + rest, ANSWER + rest))
    sample = last_sample(run)
    turns = [[*(action + trained).encode(), STOP] for action in (SEARCH, ANSWER)]
    assert sample.tokens[sample.loss_mask].tolist() == turns[0] + turns[1]
    assert sample.tokens[-len(rest) - 2 :].tolist() == [*f">{rest}".encode(), STOP]
    assert (sample.reward, run.steps[0]["after_action_tokens_mean"]) == (1, 2 * len(rest) - 2 * len(trained))


def in_plain_text(*turns):
    """Return a script that continues each turn from where the engine was stopped."""

    def script(prompt, turn):
        whole = turns[prompt.count("</information>")]
        return whole[max(n for n in range(len(whole) + 1) if prompt.endswith(whole[:n])) :]

    return script


@pytest.mark.parametrize("turn_start", ["", "<think>"])
def test_in_plain_text_a_tag_inside_a_thought_is_no_action(tmp_path, turn_start):
    thought = "<think>I write <answer> and </answer>, or <search>x</search></think>".removeprefix(turn_start)
    task = search_task(tmp_path, dialogue={"chat": False, "turn_start": turn_start, "max_turns": 3})
    script = in_plain_text(thought + SEARCH + RAMBLE, thought + ANSWER + RAMBLE)
    run = train(tmp_path, task, script, "executor.evaluation.data_path=q.jsonl")
    assert trained_text(run) == thought + SEARCH + thought + ANSWER
    for row in (*run.steps, *read_rows(run.root / "eval.jsonl")):
        assert (row["reward_mean"], row["after_action_tokens_mean"]) == (1, 0)


def test_a_thought_that_quotes_a_tag_at_the_limit_is_cut_off(tmp_path):
    thought = "<think></answer>"
    task, limit = search_task(tmp_path, dialogue={"chat": False}), len(thought)
    run = train(tmp_path, task, in_plain_text(thought + RAMBLE), f"executor.sampling.max_new_tokens={limit}")
    assert (trained_text(run), run.steps[0]["endings"]) == (thought, {"tokens": 2})


def test_the_users_own_stop_string_ends_a_thought_too(tmp_path):
    task = search_task(tmp_path, dialogue={"chat": False})
    run = train(tmp_path, task, in_plain_text("<think></answer> END more"), "executor.sampling.stop=[END]")
    assert trained_text(run) == "<think></answer> END"
