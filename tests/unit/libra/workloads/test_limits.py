"""Token limits and epochs, for every kind of workload."""

from itertools import pairwise

import numpy as np
import pytest

from libra.core.errors import UserError
from libra.workloads.check import drain
from libra.workloads.opening import open_workload, workload_findings
from libra.workloads.parquet import RunWorkload, write_chunks
from libra.workloads.request_trace import RequestTraceWorkload
from libra.workloads.synthetic import Drift, PresetWorkload
from libra.workloads.turn_table import TurnTableWorkload

TURNS = """trajectory_id,turn,prompt_tokens,output_tokens,tool_name,tool_latency_s
a,0,300,40,shell,5
a,1,380,25,shell,6
a,2,320,60,submit,7
b,0,500,90,submit,8
"""
REQUESTS = (
    't,prompt_tokens,output_tokens,hash_ids\n0,1024,50,"[1, 2]"\n2,1024,500,"[1, 2]"\n4,600,5,"[1, 3]"\n'
)


@pytest.fixture
def opened(tmp_path):
    (tmp_path / "t.csv").write_text(TURNS)
    (tmp_path / "r.csv").write_text(REQUESTS)
    return lambda config: open_workload(config, seed=1, n_samples=1, base_dir=tmp_path)


def trajectories(source):
    return [
        list(zip(chunk.prompt_tokens[a:b].tolist(), chunk.output_tokens[a:b].tolist(), strict=True))
        for chunk in drain(source)
        for a, b in pairwise(chunk.first_turn)
    ]


def cut_by_hand(turns, max_new_tokens=10**9, max_context_tokens=10**9):
    kept = []
    for prompt, output in turns:
        room = min(max_new_tokens - sum(n for _, n in kept), max_context_tokens - prompt)
        if room > 0:
            kept.append((prompt, min(output, room)))
        if output > room:
            break
    return kept


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        ({"max_new_tokens": 30}, [[(300, 30)], [(500, 30)]]),
        ({"max_new_tokens": 50}, [[(300, 40), (380, 10)], [(500, 50)]]),
        ({"max_new_tokens": 40}, [[(300, 40)], [(500, 40)]]),
        ({"max_context_tokens": 380}, [[(300, 40)], [(379, 1)]]),
    ],
)
def test_a_trajectory_ends_at_a_limit_with_its_last_call(opened, limits, expected):
    config = TurnTableWorkload(path="t.csv", **limits)
    assert trajectories(opened(config)) == expected
    chunk = opened(config).next_chunk()
    assert chunk.tool_latency_s[chunk.first_turn[1:] - 1].tolist() == [7, 8]
    assert [sum(n for _, n in each) for each in chunk.prefix] == [turns[0][0] for turns in expected]


def test_the_notes_count_what_is_cut(opened):
    assert workload_findings(opened(TurnTableWorkload(path="t.csv", max_context_tokens=380)))[-2:] == [
        "2 trajectories are truncated by workload.max_context_tokens=380, and lose 174 output tokens",
        "1 first prompts fill workload.max_context_tokens: cut to leave one output token",
    ]
    assert "truncated" not in str(
        workload_findings(opened(TurnTableWorkload(path="t.csv", max_new_tokens=125)))
    )


@pytest.mark.parametrize("limits", [{"max_new_tokens": 400}, {"max_new_tokens": 2000}])
def test_presets_and_runs_are_cut_like_traces(opened, tmp_path, limits):
    whole = PresetWorkload(preset="r2e_gym", num_prompts=70)
    expected = [cut_by_hand(turns, **limits) for turns in trajectories(opened(whole))]
    assert expected != trajectories(opened(whole))
    assert trajectories(opened(PresetWorkload(preset="r2e_gym", num_prompts=70, **limits))) == expected
    write_chunks(drain(opened(whole)), tmp_path / "run")
    assert trajectories(opened(RunWorkload(path="run", order="file", num_epochs=2, **limits))) == 2 * expected


def test_a_drifts_mean_allows_for_the_response_limit(opened):
    config = PresetWorkload(
        preset="dapo_math", num_prompts=4096, drift=Drift(3000, 3000), max_new_tokens=4096
    )
    outputs = np.array([sum(n for _, n in turns) for turns in trajectories(opened(config))])
    assert (outputs.max(), outputs.mean()) == (4096, pytest.approx(3000, rel=0.03))
    with pytest.raises(UserError, match=r"raise workload\.max_new_tokens"):
        opened(PresetWorkload(preset="dapo_math", drift=Drift(3000, 3000), max_new_tokens=3000))


def test_epochs_have_new_ids_and_the_same_prompts(opened):
    first, second = drain(opened(TurnTableWorkload(path="t.csv", num_epochs=2, order="file")))
    assert (second.trajectory_id.tolist(), second.group_id.tolist()) == ([2, 3], [2, 3])
    assert (second.prompt_id.tolist(), second.source_id) == (first.prompt_id.tolist(), ("a", "b"))
    assert second.prefix == (((-3, 300),), ((-4, 500),))


def test_requests_arrive_at_the_same_rate_in_every_epoch(opened):
    first, second = drain(opened(RequestTraceWorkload(path="r.csv", num_epochs=2, max_new_tokens=100)))
    assert (second.arrival_s.tolist(), second.output_tokens.tolist()) == ([6, 8, 10], [50, 100, 5])
    assert first.prefix == ((), ((0, 1024),), ((0, 512),))
    assert second.prefix == ((), ((3, 1024),), ((3, 512),))


@pytest.mark.parametrize("kind", [TurnTableWorkload, RequestTraceWorkload, RunWorkload])
@pytest.mark.parametrize("key", ["max_new_tokens", "max_context_tokens", "num_epochs"])
def test_a_limit_of_zero_is_refused(kind, key):
    with pytest.raises(UserError, match=f"workload.{key}: must be at least"):
        kind(path="x", **{key: 0})
