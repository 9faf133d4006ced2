"""Speculative decoding in the simulator: its costs, what results say of it, and `sim acceptance`."""

import json
import math

import numpy as np
import pytest

import sim
from libra.config.document import apply_overrides, load_document
from libra.core.errors import UserError
from libra.cost.hardware import find_gpu, find_model, model_names
from libra.cost.serving.speculation import KEY, SpeculationConfig, draft_of, pass_cost, schedule_of
from libra.job.findings.warnings import rollout_warnings
from libra.job.planning import problem_of, workload_sizes
from libra.job.resolve import resolve
from libra.planner.rates import trajectory_loads
from sim.backend.config import SimConfig
from sim.cli.main import main
from sim.engine.acceptance import Rollout, replay
from sim.searches.rollout_notes import rollout_notes
from sim.searches.space import Space
from tests.system.tiny import write_experiment

MEASURED = {"accepted_tokens": [0.5, 0.8, 0.95, 1.05], "draft_rate": 0.6, "measured_on": "a test"}


def resolved(folder, more=None, **speculation):
    document = load_document(write_experiment(folder))
    apply_overrides(document, {KEY: {"enabled": True, **speculation}, **(more or {})}, "the test")
    return resolve(document, {"sim": SimConfig})


def cost_of(folder, more=None, **speculation):
    return resolved(folder, more, **speculation).experiment.rollout_costs()[2]


def test_chosen_drafts_are_long_in_the_tail_and_slow_no_batch_down(tmp_path):
    plain, cost = cost_of(tmp_path, enabled=False), cost_of(tmp_path, acceptance=MEASURED)
    rows = schedule_of(cost)
    assert (rows[0][0], rows[0][2], rows[-1][1:]) == (1, 4, (256, 1))
    assert schedule_of(cost_of(tmp_path))[-1][1:] == (256, 0)
    ratios = [
        cost.draft_steps[batch].token_s(batch * 1024)
        / max(
            plain.decode_s(batch, round(batch * 1024 * plain.dispersed_kv_factor)), plain.decode_host_s(batch)
        )
        for batch in range(1, 257)
    ]
    assert ratios[0] < 0.6
    assert max(ratios) < 1.01
    assert cost.async_scheduling


def test_drafts_that_are_never_accepted_are_never_chosen_and_cost_time_if_forced(tmp_path):
    never = {"accepted_tokens": [0.0] * 4}
    chosen = cost_of(tmp_path, acceptance=never)
    forced = cost_of(tmp_path, acceptance=never, num_speculative_tokens_per_batch_size=[[1, 64, 4]])
    assert (schedule_of(chosen), schedule_of(forced)) == ([(1, 256, 0)], [(1, 64, 4), (65, 256, 0)])
    assert forced.draft_steps[64].drafted_tokens == 256
    assert forced.draft_steps[64].token_s(0) > 1.3 * chosen.draft_steps[64].token_s(0)


def test_the_host_proposer_scans_contexts_and_loses_asynchronous_scheduling(tmp_path):
    same = {"acceptance": MEASURED, "num_speculative_tokens_per_batch_size": [[1, 8, 4]]}
    on_gpu, on_host = (cost_of(tmp_path, method=method, **same) for method in ("ngram_gpu", "ngram"))
    assert not on_host.async_scheduling
    assert (on_gpu.draft_steps[5].drafted_tokens, on_host.draft_steps[5].drafted_tokens) == (20, 12)
    assert on_host.draft_steps[5].context_s > on_gpu.draft_steps[5].context_s
    assert on_host.draft_steps[5].host_s > on_host.graph_host_s > on_gpu.draft_steps[5].host_s
    assert (
        on_host.draft_steps[128].fixed_s - on_gpu.draft_steps[128].fixed_s
        > 128 * on_gpu.decode_host_per_seq_s
    )


def test_the_host_proposer_launches_unequal_drafts_in_pieces_and_blackwell_attends_to_them_slowly(tmp_path):
    same = {"method": "ngram", "acceptance": MEASURED, "num_speculative_tokens_per_batch_size": [[1, 64, 4]]}
    hopper, blackwell = (cost_of(tmp_path, {"hardware_config": gpu}, **same) for gpu in ("H100", "GB200"))
    step = hopper.draft_steps[64]
    assert step.host_s == pytest.approx(hopper.graph_host_s + step.extra_s)
    reads = [cost.draft_steps[64].context_s / cost.draft_steps[65].context_s for cost in (hopper, blackwell)]
    assert reads[0] < 1.5 < 4 < reads[1]


@pytest.mark.parametrize("method", ["ngram", "ngram_gpu", "eagle3"])
@pytest.mark.parametrize("accepted", [0.0, 1.5])
def test_a_synchronous_host_takes_time_for_kept_tokens_but_not_for_rejected_ones(tmp_path, method, accepted):
    drafts = {
        "method": method,
        "acceptance": {"accepted_tokens": [0.0, 0.0, accepted, accepted]},
        "num_speculative_tokens_per_batch_size": [[1, 64, 3]],
    }
    synchronous = {"cost.rollout.async_scheduling": False}
    quick, slow = (
        cost_of(tmp_path, synchronous | {"cost.rollout.host_per_token_s": seconds}, **drafts).draft_steps[64]
        for seconds in (0.0, 1e-4)
    )
    assert slow.fixed_s - quick.fixed_s == pytest.approx(1e-4 * 64 * (1 + accepted))


def test_the_scheduler_works_for_each_sequence_and_little_more_for_an_accepted_token(tmp_path):
    """vLLM 0.32's scheduler takes 37 µs for a sequence, and 50 µs where it accepts two of three drafted tokens."""
    drafts = {
        "acceptance": {"accepted_tokens": [1.0, 2.0, 2.0, 2.0]},
        "num_speculative_tokens_per_batch_size": [[1, 64, 3]],
    }
    cost = cost_of(tmp_path, **drafts)
    assert cost.draft_steps[64].host_s / cost.decode_host_s(64) == pytest.approx(50 / 37, rel=0.03)
    served = cost_of(tmp_path, {"cost.rollout.api_server_per_token_s": 1e-4}, **drafts)
    assert served.draft_steps[64].host_s == pytest.approx(1e-4 * 64 * 3)


def test_a_draft_prefills_the_verified_tokens_but_samples_only_one_for_each_sequence(tmp_path):
    def passes_s(rows):
        given = {"method": "eagle3", "num_speculative_tokens_per_batch_size": rows}
        qwen = {"model_arch_config": "Qwen3-8B", "hardware_config": "H100", "cost.rollout.verification_s": 0}
        return cost_of(tmp_path, qwen, **given).draft_steps[128].extra_s

    added_s = passes_s([[1, 128, 3]]) - passes_s([[1, 127, 3]])
    layer_s = 3 * 128 * 2 * 0.27e9 / (2 * 989e12)  # its products at the peak of two GPUs
    assert layer_s < added_s < 3 * layer_s


def test_a_trained_draft_takes_memory_and_a_pass_for_each_token_even_where_none_is_verified(tmp_path):
    """SpecForge's EAGLE-3 draft of Qwen3-8B has a layer of that model, 32,000 output rows and 0.4 B parameters."""
    qwen = {"model_arch_config": "Qwen3-8B", "hardware_config": "H100"}
    assert draft_of(find_model("Qwen3-8B"), "eagle3").num_params == pytest.approx(0.4e9, rel=0.01)
    plain, chosen = cost_of(tmp_path, qwen, enabled=False), cost_of(tmp_path, qwen, method="eagle3")
    token_bytes = 2 * 4 * 128 * 2  # of one layer at TP 2
    lost_bytes = token_bytes * (36 * plain.kv_capacity_tokens - 37 * chosen.kv_capacity_tokens)
    assert lost_bytes == pytest.approx(0.4e9, rel=0.01)
    lengths = [length for _, _, length in schedule_of(chosen)]
    assert (lengths[0], lengths[-1] < 3) == (3, True)
    short, long = (
        cost_of(tmp_path, qwen, method="eagle3", num_speculative_tokens_per_batch_size=[[1, 4, length]])
        for length in (1, 4)
    )
    added_s = [cost.draft_steps[8].fixed_s - plain.decode_fixed_s(8) for cost in (short, long)]
    assert added_s[0] > 0.4e9 / 3.35e12
    assert added_s[1] == pytest.approx(4 * added_s[0])
    assert "arXiv 2604.26779" in SpeculationConfig(True, "eagle3").caveat()


def test_a_drafts_folder_is_relative_to_the_experiment_file(tmp_path):
    path = write_experiment(tmp_path, {KEY: {"method": "eagle3", "draft_model": "draft"}})
    found = resolve(load_document(path), {}).experiment.heterogeneous_rollout.engine.speculation
    assert found.draft_model == str(tmp_path / "draft")


def test_the_search_tries_fp8_only_on_request_and_on_a_gpu_that_has_it(tmp_path):
    def space(gpu, **options):
        return Space(load_document(write_experiment(tmp_path, {"hardware_config": gpu})), **options)

    assert not any("fp8" in change for change, _ in space("H100").neighbours(space("H100").first(1)[0]))
    asked = space("H100", fp8=True)
    (first,) = asked.first(1)
    models = [
        asked.resolved(each).experiment.model for each in (first, dict(asked.neighbours(first))["no fp8"])
    ]
    assert [(each.weight_dtype, each.kv_dtype) for each in models] == [("fp8", "fp8"), ("bf16", "bf16")]
    with pytest.raises(UserError, match="--fp8: A100 has no FP8 units"):
        space("A100", fp8=True)


def test_a_search_with_fp8_also_tries_bfloat16_where_the_experiment_has_fp8(tmp_path):
    given = {"hardware_config": "H100", "heterogeneous_rollout.engine.kv_cache_dtype": "fp8"}
    space = Space(load_document(write_experiment(tmp_path, given)), fp8=True)
    assert space.resolved(space.plain(space.first(1)[0])).experiment.model.kv_dtype == "bf16"


def test_only_models_with_a_head_draft_with_mtp():
    with_head = [name for name in model_names() if find_model(name).has_mtp_head]
    assert {name.split("-")[0] for name in with_head} == {"Qwen3.5", "Qwen3", "DeepSeek", "GLM"}
    assert [name for name in with_head if name.startswith("Qwen3-")] == ["Qwen3-Next-80B-A3B"]
    assert find_model({"base": "GLM-4.5-Air", "num_hidden_layers": 4}).has_mtp_head
    with pytest.raises(UserError, match=r"Mistral-7B-v0\.3 has no multi-token prediction head"):
        pass_cost(find_gpu("H100"), find_model("Mistral-7B-v0.3"), "mtp", 1)


REAL = {"hardware_config": "H100", "model_arch_config": "Qwen3-8B", "executor.model_path": "/elsewhere"}
FP8 = {"heterogeneous_rollout.engine.quantization": "fp8"}


@pytest.mark.parametrize(
    ("more", "speculation", "said"),
    [
        (REAL | FP8 | {"hardware_config": "A100"}, {}, "fp8, but A100 has no FP8 units"),
        (REAL | FP8 | {"executor.trainer.grpo.importance_cap": None}, {}, "no importance weights"),
        (REAL, {"method": "eagle3"}, "draft_model: is missing"),
        (REAL, {"method": "eagle3", "draft_model": "."}, "has no config.json"),
        (REAL, {"method": "eagle3", "enabled": False}, "nothing drafts until enabled is true"),
        (REAL | FP8, {"method": "eagle3", "draft_model": "/elsewhere"}, ""),
        (FP8 | {"hardware_config": "A100"}, {"method": "eagle3"}, ""),
    ],
)
def test_a_simulation_says_what_the_executor_would_refuse(tmp_path, more, speculation, said):
    found = rollout_warnings(resolved(tmp_path, more, **speculation))
    assert [said in line for line in found] == [True] * bool(said)


def test_a_search_says_what_its_drafts_rest_on_and_refuses_what_cannot_run(tmp_path, capsys):
    basis, missing = rollout_notes(resolved(tmp_path, REAL, method="eagle3", enabled=False))
    assert "arXiv 2604.26779" in basis
    assert "draft_model: is missing" in missing
    for more, options, said in (
        ({f"{KEY}.method": "mtp"}, [], "has no multi-token prediction head"),
        ({"executor.trainer.grpo.recompute_logprobs": False}, ["--fp8"], "--fp8: no importance weights"),
    ):
        path = write_experiment(tmp_path, REAL | more)
        assert main(["search", str(path), "--out", str(tmp_path / "out"), *options]) == 2
        assert said in capsys.readouterr().err


def test_the_planner_expects_shorter_trajectories(tmp_path):
    def life_s(**speculation):
        given = resolved(tmp_path, acceptance=MEASURED, **speculation)
        sizes = workload_sizes(given)
        return (trajectory_loads(problem_of(given), sizes, 2).duration_s - sizes.waits_s).mean()

    assert 0.45 < life_s() / life_s(enabled=False) < 0.65


def test_a_run_takes_fewer_steps_for_the_same_turns_and_says_what_it_assumes(tmp_path):
    path = write_experiment(tmp_path, {"train_gpus": 0})
    off = sim.run(path, set={KEY: {"acceptance": MEASURED}})
    with pytest.warns(match="speculation: acceptance was measured on a test; its step costs are estimates"):
        on = sim.run(path, set={KEY: {"enabled": True, "acceptance": MEASURED}})
    with pytest.warns(match="speculation: acceptance is assumed"):
        assumed = sim.run(path, set={f"{KEY}.enabled": True})
    assert on.turns["output_tokens"].sum() == off.turns["output_tokens"].sum()
    decoding_s = [
        (each.turns["finished_s"] - each.turns["first_token_s"]).sum() for each in (on, assumed, off)
    ]
    assert 0.45 * decoding_s[2] < decoding_s[0] < decoding_s[1] < decoding_s[2]
    assert math.isnan(on.summary["makespan_bound_s"])
    assert off.summary["makespan_bound_s"] > 0


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"method": "eagle"}, "speculation.method: .*'ngram', 'ngram_gpu', 'eagle3' or 'mtp'"),
        (
            {"method": "mtp"},
            "engine.speculation.method: mtp, but .* has no multi-token prediction head; use eagle3",
        ),
        ({"draft_model": "draft"}, "draft_model is given, but method is ngram_gpu; set eagle3"),
        ({"method": "eagle3", "group_drafts": True}, "group_drafts extends only the n-gram methods"),
        ({"num_speculative_tokens": 0}, "num_speculative_tokens must be from 1 to 32"),
        ({"prompt_lookup_min": 5}, "prompt_lookup_min must be from 1 to prompt_lookup_max"),
        ({"acceptance": {"accepted_tokens": [1.4]}}, "between 0 and the draft length, got 1.4 at length 1"),
        ({"acceptance": {"accepted_tokens": [0.4]}}, "ends at draft length 1; lower it"),
        ({"acceptance": {"measured_on": "x"}}, "give both or neither"),
        ({"num_speculative_tokens_per_batch_size": [[1, 8, 4], [16, 32, 2]]}, "starts at 9"),
        ({"num_speculative_tokens_per_batch_size": [[1, 8, 5]]}, "a draft length from 0 to 4"),
        (
            {"num_speculative_tokens": 8, "num_speculative_tokens_per_batch_size": [[1, 999, 8]]},
            "gives 256 sequences 8 drafted tokens each",
        ),
    ],
)
def test_bad_settings_are_one_line(tmp_path, given, said):
    with pytest.raises(UserError, match=said):
        resolved(tmp_path, **given)


def draft_by_search(context, config):
    """The proposers as vLLM describes them, by trying every place."""
    for n in range(config.prompt_lookup_max, config.prompt_lookup_min - 1, -1):
        places = [i + n for i in range(len(context) - n) if context[i : i + n] == context[-n:]]
        if places:
            return context[places[0 if config.method == "ngram" else -1] :]
    return []


@pytest.mark.parametrize("method", ["ngram", "ngram_gpu"])
@pytest.mark.parametrize(("least", "most"), [(1, 3), (2, 2), (3, 9)])
def test_the_replay_equals_a_search_at_every_step(method, least, most):
    config = SpeculationConfig(method=method, prompt_lookup_min=least, prompt_lookup_max=most)
    tokens = np.random.default_rng(most).choice([0, 7, 90_000], 150, p=[0.6, 0.3, 0.1]).tolist()
    turns = [(0, 40), (55, 56), (70, 150)]
    counts = replay([Rollout(tokens, turns), Rollout([1, 2], [(1, 2)])], config)
    for length in range(1, 5):
        steps = drafts = 0
        for start, end in turns:
            position = start + 1
            while position < end:
                draft = draft_by_search(tokens[:position], config)
                steps, drafts = steps + 1, drafts + bool(draft)
                draft += tokens[position - 1 : position] * length * (method == "ngram_gpu")
                for token in draft[:length]:
                    if tokens[position : position + 1] != [token]:
                        break
                    position += 1
                position += 1
        assert (counts.steps[length - 1], counts.drafts[length - 1]) == (steps, drafts)
    assert (counts.num_rollouts, counts.decoded) == (1, 39 + 79)


class Letters:
    """Stands in for a tokenizer, with a token for each character."""

    def encode(self, text, add_special_tokens):
        self.ids = list(map(ord, text))
        return self


PROMPT, OUTPUT = "abcdefghi", "abcdefghi"
FORMS = {
    "ids": {"prompt_token_ids": list(map(ord, PROMPT)), "output_token_ids": list(map(ord, OUTPUT))},
    "messages": {"messages": [{"role": "user", "content": PROMPT}, {"role": "assistant", "content": OUTPUT}]},
    "verl": {"input": PROMPT, "output": OUTPUT, "score": 1},
    "samples": {"turns": [{"input": "abcd[... 1,200 characters omitted ...]efghi", "output": OUTPUT}]},
}


@pytest.mark.parametrize("form", FORMS)
def test_the_command_writes_settings_that_an_experiment_takes(tmp_path, capsys, monkeypatch, form):
    loaded = []
    monkeypatch.setattr(
        "libra.workloads.formats.tokens.load_tokenizer", lambda name: loaded.append(name) or Letters()
    )
    source = file = tmp_path / "rollouts.jsonl"
    options = ["--tokenizer", "a/model"] * (form in ("messages", "verl"))
    if form == "samples":
        source, file = tmp_path / "run", tmp_path / "run/samples/train-000001.jsonl"
        file.parent.mkdir(parents=True)
        (source / "run.json").write_text(json.dumps({"config": {"executor": {"model_path": "a/model@main"}}}))
    file.write_text(2 * (json.dumps(FORMS[form]) + "\n"))
    assert main(["acceptance", str(source), "--out", str(tmp_path / "measured.yaml"), *options]) == 0
    printed = capsys.readouterr()
    assert "tokens per step  2.00  2.67  4.00  4.00  4.00  4.00  8.00  8.00" in printed.out
    assert ("max_sample_characters" in printed.err) == (form == "samples")
    assert loaded == ["a/model"] * (form != "ids")
    path = write_experiment(tmp_path, {"base_config": "measured.yaml", f"{KEY}.enabled": True})
    found = resolve(load_document(path), {}).experiment.heterogeneous_rollout.engine.speculation
    assert found.acceptance.measured_on == f"16 tokens of 2 rollouts in {source.name}"
    assert (found.num_speculative_tokens, found.acceptance.accepted(7), found.acceptance.draft_rate) == (
        8,
        7,
        1,
    )


@pytest.mark.parametrize(
    ("row", "options", "said"),
    [
        ({"reward": 1}, (), "rollouts.jsonl, line 1: is not a rollout; give each record turns, messages"),
        (
            {"prompt_token_ids": [1], "output_token_ids": [-1]},
            (),
            "line 1: output_token_ids is not a list of",
        ),
        ({"prompt_token_ids": [1], "output_token_ids": [2]}, (), "no turn has more than one output token"),
        (FORMS["verl"], (), "--tokenizer: is needed"),
        (FORMS["ids"], ("--prompt-lookup-min", "9"), "--prompt-lookup-min must be from 1 to"),
        (FORMS["ids"], ("--limit", "0"), "--limit 0: too small"),
    ],
)
def test_bad_rollouts_are_one_line_and_write_nothing(tmp_path, capsys, row, options, said):
    (tmp_path / "rollouts.jsonl").write_text(json.dumps(row) + "\n")
    out = tmp_path / "measured.yaml"
    assert main(["acceptance", str(tmp_path / "rollouts.jsonl"), "--out", str(out), *options]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line
    assert not out.exists()


def test_a_run_without_samples_is_told_how_to_keep_them(tmp_path, capsys):
    (tmp_path / "run.json").write_text("{}")
    assert main(["acceptance", str(tmp_path)]) == 2
    assert "run it with executor.logging.samples" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("given", "options", "first", "is_varied"),
    [
        ({"acceptance": MEASURED, "method": "ngram"}, {}, True, True),
        ({"method": "eagle3"}, {}, True, True),
        ({"acceptance": MEASURED}, {}, False, False),
        ({"acceptance": MEASURED, "enabled": True}, {"static": True}, False, False),
        ({"acceptance": MEASURED, "enabled": True}, {"static": True, "keep": ["speculation"]}, True, False),
        ({"enabled": True}, {}, True, False),
        ({}, {}, False, False),
    ],
)
def test_the_search_varies_it_where_acceptance_and_costs_are_known(
    tmp_path, given, options, first, is_varied
):
    space = Space(load_document(write_experiment(tmp_path, {KEY: given})), **options)

    def is_on(setup):
        return space.resolved(setup).experiment.heterogeneous_rollout.engine.speculation.enabled

    (setup,) = space.first(1)
    assert is_on(setup) == first
    changes = dict(space.neighbours(setup))
    assert ("no speculation" in changes) == is_varied
    assert not (is_varied and is_on(changes["no speculation"]))
