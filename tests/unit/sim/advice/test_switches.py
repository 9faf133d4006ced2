"""Advice searches the switches that it prices, keeps the loss, and stars only what fits."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

import sim
from libra.frameworks.job import (
    DYNAMIC,
    DYNAMIC_PASSES,
    FUSED,
    OFFLOADED,
    RESIDENT,
    UNPADDED,
    Trainer,
)
from sim.advice.readers.source import open_source
from tests.unit.sim.advice.jobs import log, prepared, script

FIXTURES = Path(__file__).parents[3] / "fixtures" / "advice"
STATIC = {
    "data.train_batch_size": 64,
    "A.actor.use_dynamic_bsz": None,
    "A.actor.ppo_max_token_len_per_gpu": None,
    "A.actor.ppo_micro_batch_size_per_gpu": 1,
    "A.rollout.log_prob_micro_batch_size_per_gpu": 1,
}
MEGATRON = {"A.actor.strategy": "megatron", "A.actor.megatron.tensor_model_parallel_size": 2}
OFFLOADING = {"A.actor.fsdp_config.param_offload": True, "A.actor.fsdp_config.optimizer_offload": True}
pytestmark = pytest.mark.usefixtures("small_search")


def advise(folder, changes, **request):
    usual = {"gpu": "H100", "mean_response_tokens": 200, "max_staleness": 0}
    return sim.advise(script(folder, changes), **(usual | request))


def trainers_of(folder, changes, **request):
    return prepared(script(folder, changes), **({"mean_response_tokens": 200} | request)).study.trainers


def test_tiny_micro_batches_get_dynamic_batching_and_the_answer_opens_with_its_saving(tmp_path):
    advice = advise(tmp_path, STATIC, price=2, out=tmp_path / "out")
    given, best = advice.options[0], advice.options[advice.advised]
    assert "actor_rollout_ref.actor.use_dynamic_bsz=True" in best.changes
    _, least, most = best.ranges[DYNAMIC]
    assert least <= best.shares[DYNAMIC] < most < 0
    summary = json.loads(advice.to_json())["summary"]
    assert " ".join(str(advice).split()).startswith(summary)
    assert f"{given.cost - best.cost:.1f} of {given.cost:.1f} in cost; the 80% range is" in summary
    assert (
        (tmp_path / "out/report.html")
        .read_text()
        .partition("<p>")[2]
        .startswith(f"<b>The starred setup ({DYNAMIC}")
    )
    again = prepared(tmp_path / "out" / best.file, mean_response_tokens=200)
    assert again.timer.times(again.study.given()).step_s == pytest.approx(best.step_s)


@pytest.mark.parametrize(
    ("changes", "version", "switch"),
    [
        (STATIC | {"A.model.use_remove_padding": False}, "0.9", UNPADDED),
        (STATIC, "0.5", DYNAMIC_PASSES),
        (
            STATIC | {"A.model.override_config.attn_implementation": "sdpa"},
            "0.9",
            "micro-batches four times as large",
        ),
        (OFFLOADING, "0.9", RESIDENT),
        (
            {
                "trainer.n_gpus_per_node": 1,
                "A.model.path": "Qwen/Qwen2.5-3B",
                "A.rollout.gpu_memory_utilization": 0.6,
            },
            "0.9",
            OFFLOADED,
        ),
        (
            {
                "data.max_response_length": 131_072,
                "A.actor.ppo_max_token_len_per_gpu": 131_584,
                "trainer.n_gpus_per_node": 1,
                "A.model.path": "Qwen/Qwen3-0.6B",
            },
            "0.9",
            FUSED,
        ),
    ],
)
def test_each_priced_switch_is_found_where_it_helps(tmp_path, changes, version, switch):
    trainers = trainers_of(tmp_path, changes, framework_version=version)
    assert switch in trainers.best(changes.get("trainer.n_gpus_per_node", 8), True).switches


@pytest.mark.parametrize(
    ("name", "sets"),
    [
        (
            "verl.sh",
            {
                "actor_rollout_ref.actor.use_dynamic_bsz": "False",
                "actor_rollout_ref.model.use_remove_padding": "False",
            },
        ),
        ("slime.sh", {"use-dynamic-batch-size": "false"}),
        ("nemo.yaml", {"policy.sequence_packing.enabled": "false"}),
    ],
)
def test_every_offered_switch_changes_what_is_priced(name, sets, tmp_path):
    trainers = prepared(FIXTURES / name, mean_response_tokens=200, sets=sets, scratch=tmp_path).study.trainers
    plain = trainers.cost_model(frozenset())
    assert DYNAMIC in plain.job.switches
    for switch in plain.job.switches:
        other = trainers.cost_model(frozenset({switch}))
        assert (other.job, other.stages.buffers) != (plain.job, plain.stages.buffers), switch


@pytest.mark.parametrize(
    ("changes", "version", "is_kept"),
    [
        ({}, "0.7", True),
        (MEGATRON, "0.5", True),
        ({"A.actor.loss_agg_mode": "seq-mean-token-mean"}, "0.5", False),
        ({"trainer.use_legacy_worker_impl": "disable"}, "0.7", False),
        ({}, "0.8", False),
    ],
)
def test_micro_batches_stay_where_the_loss_is_a_mean_in_each(tmp_path, changes, version, is_kept):
    best = trainers_of(tmp_path, STATIC | changes, framework_version=version).best(8, True)
    assert (best.switches <= {DYNAMIC_PASSES, FUSED}) == is_kept


@pytest.mark.parametrize(("version", "is_refused"), [("0.7", False), ("0.8", True)])
def test_newer_workers_batch_their_passes_as_they_batch_the_update(tmp_path, version, is_refused):
    path = script(tmp_path, STATIC | {"A.rollout.log_prob_use_dynamic_bsz": True})
    warnings = prepared(path, mean_response_tokens=200, framework_version=version).warnings
    assert ("must equal use_dynamic_bsz" in " ".join(warnings)) == is_refused


def test_a_change_of_the_loss_is_listed_with_its_effect_and_not_starred(tmp_path):
    advice = advise(tmp_path, STATIC, framework_version="0.5")
    assert not any("actor.use_dynamic_bsz" in change for each in advice.options for change in each.changes)
    assert "actor.use_dynamic_bsz=True" in advice.reweighting
    assert "% of the starred step, but changes the loss" in advice.reweighting
    assert "instead of 0.3" in " ".join(
        str(advice).split()
    )  # alone, a sample of 3 times the mean weighs a third


def test_a_token_budget_is_not_shrunk_under_a_token_mean(tmp_path):
    sizes = {
        "data.train_batch_size": 128,
        "A.actor.ppo_mini_batch_size": 128,
        "data.max_response_length": 8192,
    }
    wide = sizes | {"A.actor.ulysses_sequence_parallel_size": 4, "A.actor.ppo_max_token_len_per_gpu": 20_480}
    old, new = (
        trainers_of(tmp_path, wide, mean_response_tokens=1200, framework_version=each)
        for each in ("0.5", "0.9")
    )
    shrunk = Trainer(tokens_per_gpu=10_240)
    assert [each.seconds(shrunk, 8, True) is None for each in (old, new)] == [True, False]
    assert old.weight(shrunk, 8) < 0.6 < 0.9 < old.given_weight


@pytest.mark.parametrize(
    ("changes", "fits"),
    [
        ({"A.rollout.gpu_memory_utilization": 0.5}, True),
        ({"A.rollout.gpu_memory_utilization": 0.8}, False),
        ({"A.rollout.gpu_memory_utilization": 0.5, "A.actor.use_kl_loss": True}, False),
        ({"A.rollout.gpu_memory_utilization": 0.8, "A.actor.megatron.param_offload": True}, True),
    ],
)
def test_engines_count_beside_what_the_trainer_does_not_offload(tmp_path, changes, fits):
    job = prepared(script(tmp_path, MEGATRON | changes), mean_response_tokens=200)
    assert (job.study.trainers.fits, "may run out of memory" not in " ".join(job.warnings)) == (fits, fits)


def test_ending_offloading_takes_more_memory_than_a_setup_that_offloads(tmp_path):
    study = prepared(script(tmp_path, OFFLOADING), mean_response_tokens=200).study
    given = study.cost_model.job.deployment
    resident = replace(given, trainer=replace(given.trainer, switches=frozenset({RESIDENT})))
    more = [study.trainers.takes_more_memory(resident.trainer, 8, than) for than in (None, given, resident)]
    assert more == [True, True, False]


def test_bfloat16_weights_halve_the_state_of_fsdp(tmp_path):
    full, half = (
        trainers_of(tmp_path, {"A.actor.fsdp_config.model_dtype": each}).given_resident_gib
        for each in ("fp32", "bf16")
    )
    assert [full, half] == pytest.approx([12 * 7.616e9 / 8 / 2**30, 6 * 7.616e9 / 8 / 2**30], rel=0.01)


def test_the_star_goes_to_a_setup_that_fits_or_to_none(tmp_path):
    crowded = advise(tmp_path, MEGATRON | {"A.rollout.gpu_memory_utilization": 0.8}, out=tmp_path / "out")
    assert (crowded.options[0].fits, crowded.table()[1][4]) == (False, "may not fit")
    assert (
        prepared(tmp_path / "out" / crowded.options[crowded.advised].file, mean_response_tokens=200).warnings
        == []
    )
    hopeless = advise(tmp_path, {"trainer.n_gpus_per_node": 1})
    assert not any(row[0].startswith("*") for row in hopeless.table())
    assert str(hopeless).startswith("No setup is advised")


def test_a_log_proves_that_a_setup_fits(tmp_path):
    path = script(tmp_path, MEGATRON | {"A.rollout.gpu_memory_utilization": 0.8})
    assert prepared(path, log=log(tmp_path, {"step": 30.0})).study.trainers.fits


def test_without_a_gpu_the_first_that_holds_the_trainer_is_assumed(tmp_path):
    path = script(tmp_path, {"trainer.n_gpus_per_node": 1, "A.model.path": "Qwen/Qwen3-8B", **OFFLOADING})
    job = prepared(path, gpu=None, mean_response_tokens=200)
    assert (job.job["gpu"], job.warnings) == ("B200", [])
    assert 140 < job.job["trainer_gib"] < 175


def test_trl_trades_accumulation_for_micro_batches_unless_its_loss_depends_on_them(tmp_path):
    def switches(loss):
        flags = f"--num_generations 4 --gradient_accumulation_steps 6 --loss_type {loss}"
        (path := tmp_path / "job.sh").write_text(f"accelerate launch --num_processes 2 grpo.py {flags}\n")
        source = open_source(path, {})
        return list(source.framework.read(source.settings).switches.values())

    assert switches("dapo") == [{"--per_device_train_batch_size": "16", "--gradient_accumulation_steps": "3"}]
    assert switches("bnpo") == []
