"""Public trace formats as they are published, column mappings, and the notes that say what was assumed."""

import json
import sys
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from libra.core.errors import UserError
from libra.workloads.check import check_trace, drain, open_trace
from libra.workloads.opening import open_workload, workload_files
from libra.workloads.request_trace import RequestTraceWorkload
from libra.workloads.turn_table import TurnTableWorkload


def lines(*records):
    return "".join(json.dumps(record) + "\n" for record in records)


def hashed(timestamp, prompt, output, ids, **more):
    return {"timestamp": timestamp, "input_length": prompt, "output_length": output, "hash_ids": ids, **more}


def chat(chat_id, parent, *request):
    return hashed(*request, chat_id=chat_id, parent_chat_id=parent)


def said(role, content, **more):
    return {"role": role, "content": content, **more}


@pytest.fixture
def four_characters_a_token(monkeypatch, tmp_path_factory):
    """Make the estimate one that a reader can repeat by hand, to see which text counts for which turn."""
    monkeypatch.setattr("libra.workloads.formats.tokens.estimated_tokens", lambda text: len(text) / 4)
    monkeypatch.setenv("LIBRA_CACHE_DIR", str(tmp_path_factory.mktemp("cache")))


@pytest.fixture
def play(tmp_path, four_characters_a_token):
    """Return the only chunk and the notes of a file whose name says nothing."""

    def play(content, kind=None, **options):
        if content is not None:
            (tmp_path / "trace").write_text(content)
        if kind is None:
            source = open_trace(tmp_path / "trace").source
        else:
            instant = {"tool_latency_s": 0} if kind is TurnTableWorkload else {}
            source = open_workload(
                kind(path="trace", **instant | options), seed=0, n_samples=1, base_dir=tmp_path
            )
        (chunk,) = drain(source)
        return chunk, "\n".join(source.findings)

    return play


def tools(chunk):
    return [chunk.tool_names[code] for code in chunk.tool]


AZURE = "TIMESTAMP,ContextTokens,GeneratedTokens\n{},900,20\n{},400,60\n"
OWN = "t,prompt_tokens,output_tokens\n{},900,20\n{},400,60\n"
BENCH = {"completed": 2, "input_lens": [900, 400], "output_lens": [20, 60], "start_times": [100.0, 101.5]}
TURNS = "trajectory_id,turn,prompt_tokens,output_tokens"


@pytest.mark.parametrize(
    ("form", "content"),
    [
        ("Azure", AZURE.format("2023-11-16 23:59:59.9799600", "2023-11-17 00:00:01.4799600")),
        ("Azure", AZURE.format("2024-01-02 10:00:00.500000+00:00", "2024-01-02 10:00:02+00:00")),
        ("Azure", AZURE.format("2024-01-02T10:00:00Z", "2024-01-02T15:30:01.5+0530")),
        ("Vidur", "arrived_at,num_prefill_tokens,num_decode_tokens\n0.0,900,20\n1.5,400,60\n"),
        ("Mooncake", lines(hashed(0, 900, 20, [1, 2]), hashed(1500, 400, 60, [3]))),
        ("Mooncake", 'timestamp,input_length,output_length,hash_ids\n0,900,20,"[1, 2]"\n1500,400,60,[3]\n'),
        ("vllm bench serve", json.dumps(BENCH)),
        ("vllm bench serve", json.dumps(BENCH | {"start_times": None, "request_rate": 1 / 1.5}, indent=4)),
        ("Libra", OWN.format(3600.0, 3601.5)),
        ("Libra", OWN.format(1700000000.0, 1700000001.5)),
    ],
    ids=range(10),
)
def test_two_requests_one_and_a_half_seconds_apart(play, tmp_path, form, content):
    chunk, _ = play(content)
    assert chunk.arrival_s.tolist() == [0, 1.5]
    assert (chunk.prompt_tokens.tolist(), chunk.output_tokens.tolist()) == ([900, 400], [20, 60])
    summary = check_trace(tmp_path / "trace")
    assert (summary.format, summary.kind, summary.figures["arrival_span_s"]) == (form, "requests", 1.5)


def test_a_late_start_is_shifted_with_a_note_unless_that_is_switched_off(play):
    assert "the first arrival is at 3600 s: times are shifted" in play(OWN.format(3600, 3601))[1]
    assert play(None, RequestTraceWorkload, rebase_times=False)[0].arrival_s.tolist() == [3600, 3601]
    assert play(f"{TURNS},arrival_s\na,0,5,5,60\nb,0,5,5,62\n")[0].arrival_s.tolist() == [0, 2]


def test_burstgpt_leaves_out_empty_and_failed_requests_and_counts_them(play):
    head = "Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type\n"
    chunk, notes = play(head + "3,m,900,20,920,API\n4,m,0,0,0,API\n5,m,7,0,7,API\n9,m,400,60,460,API\n")
    assert (chunk.arrival_s.tolist(), chunk.source_id) == ([0, 6], ("0", "3"))
    assert "1 requests with an empty prompt are left out\n1 failed requests" in notes


def test_vllm_requests_are_sorted_by_their_start(play):
    chunk, notes = play(json.dumps(BENCH | {"start_times": [101.5, 100.0]}))
    assert (chunk.prompt_tokens.tolist(), chunk.source_id) == ([400, 900], ("1", "0"))
    assert "sorted by arrival" in notes


@pytest.mark.parametrize("spell", [int, "block-{}".format, lambda i: 2**64 - i])
def test_hash_ids_name_the_true_parent(play, spell):
    rows = [(1200, [1, 2, 3]), (1200, [4, 5, 6]), (1600, [1, 2, 7, 8]), (2100, [1, 2, 7, 9, 10])]
    rows += [(1200, [1, 2, 3]), (1000, [11, 2])]
    chunk, notes = play(
        lines(*(hashed(i, n, 10, [spell(j) for j in ids]) for i, (n, ids) in enumerate(rows)))
    )
    assert chunk.prefix == ((), (), ((0, 1024),), ((0, 1024), (2, 512)), ((0, 1200),), ())
    assert notes.startswith("column timestamp is read as milliseconds")


BAILIAN = lines(
    chat(7, -1, 0.5, 40, 5, [1, 2, 3]),
    chat(9, -1, 1.0, 30, 5, [1, 8]),
    chat(8, 7, 4.0, 60, 9, [1, 2, 4, 5]),
    chat(10, 9, 5.0, 48, 9, [6, 7, 9]),
    chat(11, 7, 6.0, 50, 9, [1, 2, 10, 11]),
)


def test_bailian_s_conversations_are_trajectories(play):
    chunk, notes = play(BAILIAN)
    assert (chunk.source_id, chunk.first_turn.tolist()) == (("7", "9", "11"), [0, 2, 4, 5])
    assert chunk.arrival_s.tolist() == [0.5, 1, 6]
    assert chunk.tool_latency_s.tolist() == [3.5, 0, 4, 0, 0]
    assert chunk.prefix == ((), ((0, 16),), ((0, 32),))
    assert chunk.prefix_tokens.tolist() == [0, 45, 16, 0, 32], (
        "9's second prompt shares no block with its first"
    )
    assert "1 requests whose parent is missing or already continued" in notes
    assert play(None, TurnTableWorkload, limit=1)[0].prompt_tokens.tolist() == [40, 60]
    assert play(None, TurnTableWorkload, repeat=2)[0].prefix[:2] == (((-1, 40),),) * 2


def test_bailian_can_be_played_as_requests(play):
    chunk, _ = play(BAILIAN, RequestTraceWorkload)
    assert chunk.arrival_s.tolist() == [0.5, 1, 4, 5, 6]
    assert chunk.prefix_tokens.tolist() == [0, 16, 32, 0, 32]


CALL = {"id": "c1", "type": "function", "function": {"name": "ls", "arguments": '{"a":1234}'}}
DIALOGUE = [
    said("user", "x" * 40),
    said("assistant", None, tool_calls=[CALL]),
    said("tool", "Error: " + "y" * 13),
    said("assistant", [{"type": "text", "text": "z" * 8}]),
]


@pytest.mark.parametrize(
    "content",
    [
        lines({"messages": DIALOGUE}),
        lines({"messages": json.dumps(DIALOGUE)}),
        lines(*DIALOGUE),
        json.dumps(DIALOGUE, indent=2),
        json.dumps([DIALOGUE]),
    ],
    ids=range(5),
)
def test_each_assistant_message_is_a_turn(play, content):
    chunk, notes = play(content)
    assert chunk.first_turn.tolist() == [0, 2]
    assert (chunk.prompt_tokens.tolist(), chunk.output_tokens.tolist()) == ([10, 18], [3, 2])
    assert (tools(chunk), chunk.tool_status.tolist()) == (["ls", "none"], [1, 0])
    assert chunk.payload_tokens.tolist() == [5, 0]
    assert "lengths are estimated from" in notes


@pytest.mark.parametrize(
    "times", [(1700000000000, 1700000002500), ("2024-01-02T10:00:00", "2024-01-02T10:00:02.5")]
)
def test_message_times_may_be_milliseconds_or_dates(play, times):
    timed = [message | {"timestamp": time} for message, time in zip(DIALOGUE[1:3], times, strict=True)]
    assert play(lines({"messages": [DIALOGUE[0], *timed]}))[0].tool_latency_s.tolist() == [2.5]


def test_unknown_keys_and_roles_are_named(play):
    _, notes = play(lines({"messages": [*DIALOGUE, said("Bot", "x")], "id": 1, "rewards": 1}))
    assert "columns ignored: rewards\n" in notes
    assert "messages of unknown roles count as tool replies: bot" in notes


def test_a_table_of_messages_is_split_by_conversation(play):
    rows = "".join(f"{name},{role},12345678\n" for role in ("user", "assistant") for name in "ab")
    chunk, _ = play("conversation_id,role,content\n" + rows)
    assert (chunk.source_id, chunk.prompt_tokens.tolist()) == (("a", "b"), [2, 2])


def test_tau_bench_s_trials_are_samples_of_a_task(play):
    traj = [*DIALOGUE, said("user", "Error in my booking")]
    trials = [{"task_id": t, "reward": float(k), "traj": traj, "trial": k} for k in (0, 1) for t in (0, 5)]
    chunk, _ = play(json.dumps(trials, indent=2))
    assert (chunk.source_id, chunk.group_id.tolist()) == (("0_0", "0_1", "5_0", "5_1"), [0, 0, 1, 1])
    assert chunk.reward.tolist() == [0, 1, 0, 1]
    assert (tools(chunk)[:2], chunk.tool_status[:2].tolist()) == (["ls", "user_reply"], [1, 0])


def test_a_folder_of_swe_agent_trajectories(play, tmp_path):
    history = [said("assistant", "demo", is_demo=True), said("user", "x" * 36)]
    history += [said("assistant", "y" * 8, action="open a.py"), said("user", "z" * 4)] * 2
    steps = [{"action": "open a.py", "execution_time": seconds} for seconds in (0.25, 3)]
    for name in ("org__lib-10", "org__lib-9"):
        (tmp_path / "trace" / name).mkdir(parents=True)
        content = json.dumps({"trajectory": steps, "history": history}, indent=2)
        (tmp_path / "trace" / name / f"{name}.traj").write_text(content)
    (tmp_path / "trace" / "preds.json").write_text("{}")
    chunk, _ = play(None)
    assert chunk.source_id == ("org__lib-9", "org__lib-10")
    assert (tools(chunk), chunk.tool_latency_s.tolist()) == (["open"] * 4, [0.25, 3] * 2)
    assert chunk.prompt_tokens.tolist() == [10, 13] * 2
    assert len(workload_files(TurnTableWorkload(path="trace"), base_dir=tmp_path)) == 2


def test_recorded_usage_times_and_return_codes_are_used(play):
    def reply(prompt, at):
        usage = {"prompt_tokens": prompt, "completion_tokens": 7}
        return said("assistant", "x", timestamp=at, extra={"response": {"usage": usage}})

    result = said("user", "<returncode>2</returncode>", timestamp=12.5)
    chunk, notes = play(lines({"messages": [said("user", "x"), reply(100, 10), result, reply(130, 20)]}))
    assert (chunk.prompt_tokens.tolist(), chunk.payload_tokens.tolist()) == ([100, 130], [23, 0])
    assert (tools(chunk)[0], chunk.tool_status[0], chunk.tool_latency_s[0]) == ("bash", 1, 2.5)
    assert "recorded usage" in notes
    assert "estimated" not in notes


def rollout(output, score, step=1):
    return {"input": "What is 2 + 3?", "output": output, "gts": "5", "score": score, "step": step}


def test_verl_s_samples_of_a_prompt_in_one_step_are_a_group(play):
    chunk, notes = play(lines(rollout("It is 5.", 1.0), rollout("It is 6.", 0.0), rollout("", 0.0, step=2)))
    assert (chunk.group_size.tolist(), chunk.reward.tolist()) == ([2, 2, 1], [1, 0, 0])
    assert "lengths are estimated from" in notes


def test_verl_s_tool_responses_are_not_generated_tokens(play):
    call = '<tool_call>{"name": "add"}</tool_call>xx'
    chunk, _ = play(
        lines(rollout(f"{call}user\n<tool_response>{'5' * 394}</tool_response>assistant\nfive", 1))
    )
    assert (tools(chunk), chunk.output_tokens.tolist()) == (["add", "none"], [10, 1])
    assert chunk.payload_tokens.tolist() == [110, 0]


def test_a_named_tokenizer_counts_the_tokens(play, tmp_path, monkeypatch):
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = Tokenizer(models.WordLevel({"?": 0}, unk_token="?"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    words.enable_truncation(2)
    (tmp_path / "words").mkdir()
    words.save(str(tmp_path / "words" / "tokenizer.json"))
    chunk, notes = play(lines(rollout("It is 5.", 1)), TurnTableWorkload, tokenizer="words")
    assert (chunk.prompt_tokens.tolist(), chunk.output_tokens.tolist()) == ([5], [3])
    assert "tokens are counted with words/tokenizer.json" in notes
    config = TurnTableWorkload(path="trace", tokenizer="words")
    assert tmp_path / "words" / "tokenizer.json" in workload_files(config, base_dir=tmp_path)
    with pytest.raises(UserError, match=r"workload\.tokenizer: cannot load .*absent\.json"):
        play(None, TurnTableWorkload, tokenizer="absent.json")
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    with pytest.raises(UserError, match="pip install 'tokenizers<1'"):
        play(lines(rollout("It is 6.", 0)), TurnTableWorkload, tokenizer="words")


def test_a_mapping_reads_any_log(play, tmp_path):
    records = [
        {"key": "late", "created": 1700000001500, "usage": {"in": 400, "out": 60}},
        {"key": "early", "created": 1700000000000, "usage": {"in": 900, "out": 20}},
    ]
    columns = {"t": "created", "prompt_tokens": "usage.in", "output_tokens": "usage.out", "request_id": "key"}
    with pytest.raises(UserError, match=r"line 1, column created: .* set workload\.time_unit to ms"):
        play(lines(*records), RequestTraceWorkload, columns=columns)
    chunk, _ = play(None, RequestTraceWorkload, columns=columns, time_unit="ms")
    assert (chunk.source_id, chunk.arrival_s.tolist()) == (("early", "late"), [0, 1.5])
    pq.write_table(pa.Table.from_pylist(records), tmp_path / "trace")
    chunk, _ = play(None, RequestTraceWorkload, columns=columns, time_unit="ms")
    assert chunk.prompt_tokens.tolist() == [900, 400]
    texts = {"input": "q", "output": "a", "reward": "ok"}
    chunk, _ = play("q,a,ok\n12345678,1234,true\n", TurnTableWorkload, columns=texts)
    assert (chunk.prompt_tokens[0], chunk.output_tokens[0], chunk.reward[0]) == (2, 1, 1)


@pytest.mark.parametrize("ours", ["prompt_tokens", "request_id"])
def test_a_misspelt_nested_path_is_refused(play, ours):
    record = {"t": 0, "prompt_tokens": 9, "output_tokens": 2, "usage": {"in": 9}}
    with pytest.raises(UserError, match=rf"workload\.columns\.{ours}: no record of .* at 'usage\.inn'"):
        play(lines(record), RequestTraceWorkload, columns={ours: "usage.inn"})


def test_a_near_miss_is_named_and_can_be_mapped(play):
    chunk, notes = play(f"{TURNS},payload_token,Reward\na,0,100,20,7,1\na,1,150,20,,1\n")
    assert (
        "columns ignored: payload_token; if one is meant, set workload.columns to {payload_tokens: " in notes
    )
    assert chunk.reward.tolist() == [1]
    chunk, notes = play(None, TurnTableWorkload, columns={"payload_tokens": "payload_token"})
    assert chunk.payload_tokens.tolist() == [7, 0]
    assert "ignored" not in notes


def test_a_mapped_column_wins_over_its_alternatives(play):
    chunk, _ = play(f"{TURNS},tool_name,kind\na,0,5,5,ls,read\n", TurnTableWorkload, columns={"tool": "kind"})
    assert tools(chunk) == ["read"]


def test_a_reward_may_stand_on_any_turn(play):
    rewards = {"last": (0, 1), "first": (-1, 0), "only": ("", 0.5), "zero": (0, ""), "none": ("", "")}
    rows = [
        f"{name},{turn},{10 + 10 * turn},5,{both[turn]}\n"
        for name, both in rewards.items()
        for turn in (0, 1)
    ]
    chunk, notes = play(f"{TURNS},reward\n" + "".join(rows))
    assert chunk.reward[:4].tolist() == [1, -1, 0.5, 0]
    assert "1 of 5 trajectories have no reward" in notes
    assert "2 trajectories whose turns differ in reward" in notes


def test_a_limit_reads_no_further_and_still_finds_late_turns(play):
    assert play(OWN.format(0, 1) + "broken\n", RequestTraceWorkload, limit=2)[0].num_trajectories == 2
    assert play(lines({"messages": DIALOGUE}) + "{broken\n", TurnTableWorkload, limit=1)[0].num_turns == 2
    others = "".join(f"t{i},0,unread,5\n" for i in range(70_000))
    chunk, _ = play(f"{TURNS}\na,0,5,5\n{others}a,1,20,5\n", TurnTableWorkload, limit=1)
    assert chunk.prompt_tokens.tolist() == [5, 20]


@pytest.mark.parametrize(
    ("content", "kind", "options", "message"),
    [
        ("a,b\n1,2\n", None, {}, r"Azure, .*Mooncake, .*verl.*\(a, b\) with workload\.columns"),
        (OWN.format(0, 1), RequestTraceWorkload, {"columns": {"t": "when"}}, "columns.t: .* no column 'when'"),
        (OWN.format(0, 1), RequestTraceWorkload, {"columns": {"when": "t"}}, "columns.when: is not a column"),
        (OWN.format(0, 1), TurnTableWorkload, {}, "set workload.kind to requests"),
        (lines(rollout("a", 1)), RequestTraceWorkload, {}, "verl dump; set workload.kind to turns"),
        (lines(rollout("a", "good")), None, {}, "line 1: the reward 'good' is not a number"),
        (lines(rollout("a", 1)), TurnTableWorkload, {"columns": {"reward": "r"}}, "columns.reward: no record"),
        (lines(rollout("a", 1)), TurnTableWorkload, {"time_unit": "ms"}, "workload.time_unit: has no effect"),
        (f"{TURNS}\na,0,5,5\n", TurnTableWorkload, {"tokenizer": "x"}, "workload.tokenizer: .* no messages or texts"),
        (lines({"messages": DIALOGUE}, {"text": 1}), None, {}, r"line 2: has no list of messages \(it has text\)"),
        (lines({"messages": [*DIALOGUE, 3]}), None, {}, "line 1: message 5 has no role"),
        (lines({"messages": DIALOGUE[:1]}), None, {}, "no conversation has an assistant message"),
        (lines(hashed(0, 640, 5, list(range(10)))), None, {}, "set workload.block_tokens, probably to 64"),
        (lines(hashed(0, 5, 5, "7")), None, {}, "line 1, column hash_ids: '7' is not a list"),
        (AZURE.format("2024-01-02 10:00:00", "noon"), None, {}, "line 3, column TIMESTAMP: 'noon' is not a time"),
        (lines({"completed": 2, "total_input_tokens": 9}), None, {}, "with --save-detailed"),
        (lines(BENCH | {"input_lens": 2}), None, {}, "with --save-detailed"),
        (lines(BENCH, BENCH), None, {}, "holds several runs"),
        (lines(BENCH | {"output_lens": [1]}), None, {}, "output_lens is not a list with one item a request"),
        (lines(BENCH | {"output_lens": [0, 0]}), None, {}, "all 2 requests are empty or failed"),
    ],
    ids=range(20),
)  # fmt: skip
def test_what_cannot_be_played_is_one_line(play, content, kind, options, message):
    with pytest.raises(UserError, match=message) as caught:
        play(content, kind, **options)
    assert "\n" not in str(caught.value)


DATA = Path(__file__).parents[5] / "shared" / "data"


@pytest.mark.data
@pytest.mark.skipif(not DATA.is_dir(), reason="needs the development data in ../shared/data")
def test_the_published_files_agree_with_tables_that_were_converted_separately(four_characters_a_token):
    def columns(name, *wanted):
        chunks = drain(open_trace(DATA / name).source)
        return [np.concatenate([getattr(chunk, each) for chunk in chunks]) for each in wanted]

    wanted = ("arrival_s", "prompt_tokens", "output_tokens")
    pairs = {
        "AzureLLMInferenceTrace_code.csv": "azure2023_code.csv",
        "conversation_trace.jsonl": "mooncake_conversation.csv",
    }
    for native, converted in pairs.items():
        for ours, theirs in zip(
            columns(f"native/{native}", *wanted), columns(converted, *wanted), strict=True
        ):
            assert np.abs(ours - theirs[: len(ours)]).max() < 0.001
    (ours,) = columns("native/gpt-4o-airline.json", "prompt_tokens")
    (theirs,) = columns("taubench_airline_turns.csv", "prompt_tokens")
    assert np.abs(ours[:15] - theirs[:15]).max() <= 1


@pytest.mark.parametrize(("ids", "shared"), [([1, 2, 5, 6], 32 + 9), ([1, 4, 5, 6], 16)])
def test_a_turn_that_repeats_all_blocks_of_the_one_before_also_shares_its_answer(play, ids, shared):
    chunk, _ = play(lines(chat(1, -1, 0.0, 32, 9, [1, 2]), chat(2, 1, 5.0, 64, 9, ids)))
    assert chunk.prefix_tokens.tolist() == [0, shared]
