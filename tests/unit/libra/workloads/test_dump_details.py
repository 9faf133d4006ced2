"""Readers keep a dump's sources, its times of starts and scoring, and its summed usage."""

import json

import pytest

from libra.core.errors import UserError
from libra.core.findings import warnings_in
from libra.workloads.check import drain
from libra.workloads.opening import open_workload, workload_findings
from libra.workloads.parquet import RunSource, RunWorkload, write_chunks
from libra.workloads.turn_table import TurnTableWorkload


def workload_warnings(source):
    return warnings_in(workload_findings(source))


def opened(path, n_samples=4, **options):
    config = TurnTableWorkload(path=str(path), tool_latency_s=0, **options)
    return open_workload(config, seed=0, n_samples=n_samples, base_dir=path.parent, trained_groups=2)


def write_sources(path, column="data_source", sizes=(4, 4), has_ids=True):
    lines = [f"{column},{'example_id,' * has_ids}prompt_tokens,output_tokens"]
    for example in range(3):
        for name, prompt, size in zip(("math", "code"), (120, 900), sizes, strict=True):
            lines += [f"{name},{f'{example},' * has_ids}{prompt + example},{50 + k}" for k in range(size)]
    path.write_text("\n".join(lines) + "\n")
    return path


def groups_of(source):
    """Return each group's sources and first prompts."""
    found = {}
    for chunk in drain(source):
        rows = zip(chunk.group_id, chunk.data_source, chunk.prompt_tokens[chunk.first_turn[:-1]], strict=True)
        for group, name, prompt in rows:
            found.setdefault(group, set()).add((name, prompt))
    return list(found.values())


@pytest.mark.parametrize("column", ["data_source", "source", "env_name"])
@pytest.mark.parametrize("has_ids", [True, False])
def test_a_prompt_is_known_by_its_source_and_id(tmp_path, column, has_ids):
    source = opened(write_sources(tmp_path / "rollouts.csv", column, has_ids=has_ids), order="file")
    assert groups_of(source) == [
        {(name, base + i)} for i in range(3) for name, base in (("math", 120), ("code", 900))
    ]


def test_sources_survive_sampling_epochs_and_a_stored_workload(tmp_path):
    source = opened(write_sources(tmp_path / "rollouts.csv"), order="sample", num_epochs=2)
    write_chunks(drain(source), tmp_path / "stored")
    stored = open_workload(
        RunWorkload(path="stored", order="sample"), seed=1, n_samples=2, base_dir=tmp_path, trained_groups=2
    )
    groups = groups_of(stored)
    assert len(groups) == 24
    assert {(name, prompt > 500) for ((name, prompt),) in groups} == {("math", False), ("code", True)}
    assert len(drain(RunSource(RunWorkload(path="stored"), base_dir=tmp_path))) == 2


def test_another_group_size_is_warned_of_with_the_shares_that_it_changes(tmp_path):
    assert workload_warnings(opened(write_sources(tmp_path / "same.csv"))) == []
    warnings = workload_warnings(opened(write_sources(tmp_path / "other.csv", sizes=(8, 2)), n_samples=8))
    assert "code (groups of 2) from 20% to 50%" in warnings[-1]
    assert "math (groups of 8) from 80% to 50%" in warnings[-1]


def episode(number, timing):
    nodes, calls = [{"message": {"role": "user", "content": "task"}, "token_ids": [1] * 20}], []
    for turn in range(2):
        if turn:
            nodes.append({"parent": 1, "message": {"role": "tool", "content": "done"}, "token_ids": [1] * 5})
        calls.append({"node": len(nodes), "time": {"start": 1000 + 5 * turn, "end": 1002 + 5 * turn}})
        said = {
            "message": {"role": "assistant", "content": "a"},
            "sampled": True,
            "mask": [True] * (30 + number),
        }
        nodes.append({"parent": len(nodes) - 1, "token_ids": [1] * (30 + number), **said})
    spans = {name: {"start": start, "end": end} for name, (start, end) in timing.items()}
    trace = {"nodes": nodes, "calls": calls, "timing": spans}
    return {
        "id": number,
        "env": {"name": "swe"},
        "task": {"key": "t"},
        "group": {"id": "g"},
        "traces": [trace],
    }


TIMING = {"boot": (940, 960), "setup": (960, 1000), "finalize": (1007, 1008), "scoring": (1008, 1127)}


def prime_rl(tmp_path, timings, **options):
    path = tmp_path / "traces.jsonl"
    path.write_text("".join(json.dumps(episode(*each)) + "\n" for each in enumerate(timings)))
    return opened(path, len(timings), **options)


def test_a_dump_of_prime_rl_keeps_its_starts_its_scoring_and_its_source(tmp_path):
    (chunk,) = drain(prime_rl(tmp_path, [TIMING, TIMING | {"boot": (0, 0)}]))
    assert chunk.start_latency_s.tolist() == [60, 40]
    assert chunk.tool_latency_s.tolist() == [3, 120, 3, 120]
    assert chunk.data_source == ("swe", "swe")


def test_negative_and_missing_times_are_counted_and_named(tmp_path):
    source = prime_rl(tmp_path, [TIMING, TIMING | {"scoring": (1008, 1001)}, TIMING | {"boot": (940, 0)}, {}])
    warning, drawn = workload_warnings(source)
    assert warning.startswith("2 times are negative or lack an end, and count as missing")
    assert warning.endswith("line 2, where its scoring takes -7 s")
    assert drawn.startswith("2 of 4 trajectories have no start_latency_s, so it is drawn from the others")
    assert "1 rollouts have no timing of their starts and their scoring" in workload_findings(source)


def test_a_table_says_how_many_starts_it_lacks(tmp_path):
    (path := tmp_path / "a.csv").write_text(
        "prompt_id,prompt_tokens,output_tokens,start_latency_s\n0,9,5,2\n0,9,6,\n"
    )
    source = opened(path, 2)
    assert workload_warnings(source)[0].startswith("1 of 2 trajectories have no start_latency_s")
    assert drain(source)[0].start_latency_s.tolist() == [2, 2]


def responses(tmp_path, recorded):
    call = {"type": "function_call", "call_id": "c", "name": "look_up", "arguments": '{"page": 7}'}
    output = [call, {"type": "function_call_output", "call_id": "c", "output": "The page says little."}] * 3
    output.append(
        {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "It is 4."}]}
    )
    response = {"output": output, "usage": {"input_tokens": 5000, "output_tokens": recorded}}
    row = {"responses_create_params": {"input": [{"role": "user", "content": "What?"}]}, "response": response}
    (path := tmp_path / f"{recorded}.jsonl").write_text(json.dumps(row) + "\n")
    return opened(path, 1)


def test_an_episodes_summed_usage_gives_its_length(tmp_path):
    (chunk,) = drain(responses(tmp_path, 3000))
    assert (chunk.output_tokens.sum(), len(chunk.output_tokens)) == (3000, 4)
    assert (chunk.prompt_tokens[1:] > (chunk.prompt_tokens + chunk.output_tokens)[:-1]).all()


def test_a_usage_that_is_too_small_for_a_sum_is_not_followed(tmp_path):
    source = responses(tmp_path, 4)
    assert any("more text than their recorded usage" in note for note in workload_findings(source))
    assert drain(source)[0].output_tokens.sum() > 10


def message(role, text):
    content = [{"type": "output_text", "text": text}] if role == "assistant" else text
    return {"type": "message", "role": role, "content": content}


def reasoning_log(tmp_path, prompt, input_tokens=20, output_tokens=6000):
    """Write one answer whose 6,000 tokens are nearly all hidden reasoning."""
    response = {
        "output": [{"type": "reasoning", "summary": []}, message("assistant", "It is 24.")],
        "usage": {"input_tokens": input_tokens, "output_tokens": output_tokens},
    }
    row = {"responses_create_params": {"input": prompt}, "response": response}
    (path := tmp_path / "rollouts.jsonl").write_text(json.dumps(row) + "\n")
    return path


QUESTION = [message("user", "What is 2 times 12?")]


@pytest.mark.parametrize(
    "prompt",
    [
        QUESTION,
        [message("user", "What is 1 times 12?"), message("assistant", "It is 12."), *QUESTION],
        [{"role": "user", "content": "What is 2 times 12?"}],
    ],
)
def test_a_response_has_its_recorded_usage_and_examples_in_its_prompt_are_no_turns(tmp_path, prompt):
    source = opened(reasoning_log(tmp_path, prompt), 1)
    (chunk,) = drain(source)
    assert (chunk.prompt_tokens.tolist(), chunk.output_tokens.tolist()) == ([20], [6000])
    assert not workload_warnings(source)


def test_a_response_keeps_its_output_tokens_if_its_prompt_is_counted_from_the_text(tmp_path):
    (chunk,) = drain(opened(reasoning_log(tmp_path, QUESTION, input_tokens=0), 1))
    assert chunk.output_tokens.tolist() == [6000]


@pytest.mark.parametrize("saved", [float, str])
def test_usage_may_be_saved_as_floats_or_text(tmp_path, saved):
    (chunk,) = drain(opened(reasoning_log(tmp_path, QUESTION, saved(20), saved(6000)), 1))
    assert (chunk.prompt_tokens.tolist(), chunk.output_tokens.tolist()) == ([20], [6000])
    assert drain(responses(tmp_path, saved(3000)))[0].output_tokens.sum() == 3000


def with_column(tmp_path, name, **options):
    rows = f"trajectory_id,turn,prompt_tokens,output_tokens,tool_name,{name}\na,0,9,5,sh,300\na,1,20,5,,\n"
    (path := tmp_path / "turns.csv").write_text(rows)
    return opened(path, 1, **options)


@pytest.mark.parametrize(
    ("name", "seconds"),
    [
        *[(name, 300) for name in ("tool_time_s", "toolDurationSec", "env_time_s")],
        *[(name, 0.3) for name in ("tool_latency_ms", "Tool wait (ms)", "tool_millis")],
        ("tool_call_us", 0.0003),
        ("exec_minutes", 18_000),
    ],
)
def test_a_column_of_tool_times_that_states_its_unit_is_read(tmp_path, name, seconds):
    assert drain(with_column(tmp_path, name))[0].tool_latency_s[0] == pytest.approx(seconds)


def test_start_times_are_read_in_their_unit(tmp_path):
    assert drain(with_column(tmp_path, "startLatencyMs"))[0].start_latency_s[0] == 0.3


@pytest.mark.parametrize("name", ["tool_time", "latency_ms", "total_tool_time_s", "env_setup_s"])
def test_an_unclear_column_of_tool_times_is_refused_with_mappings_that_work(tmp_path, name):
    with pytest.raises(
        UserError, match=f"turns.csv, line 1: .*{{tool_latency_s: {name}}}.*{{tool_latency_s: none}}"
    ):
        with_column(tmp_path, name)
    assert not drain(with_column(tmp_path, name, columns={"tool_latency_s": "none"}))[0].tool_latency_s.any()
    mapped = with_column(tmp_path, name, columns={"tool_latency_s": name})
    assert not workload_warnings(mapped)
    assert drain(mapped)[0].tool_latency_s[0] == (0.3 if "ms" in name else 300)


@pytest.mark.parametrize(
    "name", ["tool_calls", "generation_time_s", "tool_start_time", "time", "tool_timeout_ms"]
)
def test_other_unread_columns_get_no_warning(tmp_path, name):
    assert not workload_warnings(with_column(tmp_path, name))


def test_a_table_of_rollouts_has_tool_times_under_another_name_unless_it_has_its_own(tmp_path):
    for header, seconds in (("tool_time_s,other", 3), ("tool_time_s,tool_latency_s", 4)):
        (path := tmp_path / "rollouts.csv").write_text(
            f"prompt_id,prompt_tokens,output_tokens,{header}\n0,9,5,3,4\n"
        )
        assert drain(opened(path, 1))[0].tool_latency_s[0] == seconds
