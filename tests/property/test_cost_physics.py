"""No cost beats the hardware, and a slightly slower GPU is slightly slower: over the catalogue, for every source."""

import random
from dataclasses import replace

import pytest

from libra.core.errors import UserError
from libra.cost.hardware import catalogue, find_gpu, find_model, gpu_names, model_names
from libra.cost.layers import LoraConfig
from libra.cost.serving.sources import RolloutCostConfig, committed_calibrations, rollout_costs
from libra.cost.serving.speculation import SpeculationConfig, with_speculation
from libra.cost.sync import SyncCost, SyncCostConfig
from libra.cost.training.layout import TrainLayout
from libra.cost.training.step_time import ComputeConfig, TrainCost, TrainCostConfig
from sim.engine.clock import TICKS_PER_S
from sim.engine.cost import CostTable
from tests.support.examples import examples

GPUS = [name for name in gpu_names() if name != "CPU"]
RATES = [key for key in catalogue("gpus")["H100"] if key.endswith(("_per_s", "_flops"))]
BATCHES = (1, 7, 64, 256, 512)
SOURCES = ("analytic", "tables", "committed", "named", "drafts")


def described(rng, name, *, by_base=True):
    """The catalogue's GPU, or half of the time one whose rates differ from it."""
    spread = rng.choice([0.0, 0.7 if by_base else 0.03])
    rates = {key: catalogue("gpus")[name][key] * (1 + spread * rng.uniform(-1, 1)) for key in RATES}
    if by_base:
        return {"base": name} | rates
    return {key: value for key, value in catalogue("gpus")[name].items() if key != "architecture"} | rates


def slower_ones(gpu):
    return [gpu | {key: 0.99 * gpu[key] for key in keys} for keys in (*([key] for key in RATES), RATES)]


def assert_slightly_slower(times, slower, case):
    for before, after in zip(times, slower, strict=True):
        assert before * (1 - 1e-9) <= after <= before * 1.0125, case


def engine_case(rng, source):
    name, model, tp = rng.choice(GPUS), rng.choice(model_names()), rng.choice([1, 2, 4, 8, 16])
    config = RolloutCostConfig(async_scheduling=rng.random() < 0.7)
    if source == "tables":
        row = rng.choice(catalogue("rollout")["entries"])
        name, model, tp = rng.choice([(name, model, tp), (row["gpu"], row["model"], row["tp"])])
        config = replace(config, estimates="tables")
    elif source in ("committed", "named"):
        calibration = rng.choice(committed_calibrations())
        name, model, tp = calibration.stamp.gpu, calibration.stamp.model, calibration.stamp.tp
        if source == "named":
            config = replace(config, calibrations=(f"libra/cost/{calibration.path}",))
    else:
        config = replace(config, expert_parallel=rng.random() < 0.3)
    shape = find_model(model)
    if rng.random() < 0.4:
        shape = replace(shape, weight_dtype="fp8", kv_dtype=rng.choice(["bf16", "fp8"]))
    drafts = None
    if source == "drafts":
        method = rng.choice(["ngram", "ngram_gpu", "eagle3", *["mtp"] * shape.has_mtp_head])
        schedule = ((1, 512, rng.randint(1, 3)),)
        drafts = SpeculationConfig(True, method, num_speculative_tokens_per_batch_size=schedule)
    elif rng.random() < 0.2:
        shape = shape.with_lora(LoraConfig(rank=32))
    return described(rng, name, by_base=rng.random() < 0.8), shape, tp, config, drafts


def engine_cases(source, count):
    rng, found = random.Random(source), 0
    while found < count:
        case = engine_case(rng, source)
        try:
            cost = engine_cost(*case)
        except UserError as error:
            if "before any KV cache" in str(error) or "does not divide" in str(error):
                continue
            raise
        found += 1
        yield case, cost


def engine_cost(gpu, model, tp, config, drafts):
    cost = rollout_costs(gpu, model, [tp], config=config)[tp]
    return with_speculation(cost, drafts, 512, 8192, 3e-4, (find_gpu(gpu), model)) if drafts else cost


def least_s(gpu, model, tp, sampled, prefilled, context):
    """A roofline: two FLOPs for each token and active parameter, and one read of those and of the KV cache."""
    gpu, head = find_gpu(gpu), model.vocabulary * model.hidden
    body = model.num_active_params - head * (1 if model.tied_embeddings else 2)
    peak = (model.weight_dtype == "fp8" and gpu.peak_fp8_flops) or gpu.peak_bf16_flops
    read = (body + head) * {"bf16": 2, "fp8": 1, "mxfp4": 0.5}[model.weight_dtype] / tp
    if not any(layer.mixer.is_sparse for layer, _ in model.kinds):
        read += context * model.kv_bytes_per_token(tp)
    flops = 2 * (body * (sampled + prefilled) + head * sampled)
    return max(flops / (tp * peak), read / gpu.memory_bytes_per_s)


@pytest.mark.parametrize("source", SOURCES)
def test_no_engine_step_beats_the_peak_flops_or_bandwidth(source):
    for case, cost in engine_cases(source, examples(400)):
        table = CostTable.from_cost(cost, 512)
        for batch in BATCHES:
            for context in (batch, 8000 * batch):
                decode = table.base[batch] + table.per_context[batch] * context
                steps = {0: decode} | {n: table.mixed(batch, context, n, n * n) for n in (1, 300, 8192)}
                for prefilled, ticks in steps.items():
                    least = least_s(*case[:3], batch, prefilled + table.drafted[batch], context)
                    assert ticks / TICKS_PER_S >= least * (1 - 1e-4), (case, batch, context, prefilled)


@pytest.mark.parametrize("source", SOURCES)
def test_engines_on_a_slightly_slower_gpu_are_slightly_slower(source):
    def times(cost):
        for batch in BATCHES:
            for context in (batch, 8000 * batch):
                yield cost.decode_s(batch, context)
                yield cost.prefill_gpu_s(batch, context, 2048, 2048 * 9000.0)
                if cost.draft_steps:
                    yield cost.draft_steps[batch].token_s(context)

    for case, cost in engine_cases(source, examples(40 if source == "drafts" else 160)):
        for slower in slower_ones(case[0]):
            after = engine_cost(slower, *case[1:])
            assert_slightly_slower(times(cost), times(after), (case, slower))
            assert after.kv_capacity_tokens == cost.kv_capacity_tokens


@pytest.mark.parametrize("calibration", committed_calibrations(), ids=lambda each: each.path.stem)
def test_a_little_less_memory_is_a_little_less_of_the_measured_kv_cache(calibration):
    stamp, measured = calibration.stamp, calibration.cost.kv_capacity_tokens
    gpu = {"base": stamp.gpu, "memory_gib": find_gpu(stamp.gpu).memory_gib - 0.001}
    tokens = rollout_costs(gpu, stamp.model, [stamp.tp])[stamp.tp].kv_capacity_tokens
    assert measured - 20 < tokens < measured


def trainer_cases(count):
    rng = random.Random(0)
    for _ in range(count):
        gpu, model = described(rng, rng.choice(GPUS)), find_model(rng.choice(model_names()))
        layout = TrainLayout(
            tp=rng.choice([1, 1, 2]),
            pp=rng.choice([1, 1, 2]),
            dp=rng.choice([1, 8, 32]),
            recompute=rng.choice(["none", "full"]),
            implementation=rng.choice(["generic", "libra"]),
        )
        if layout.implementation == "generic" and gpu["peak_fp8_flops"]:
            layout = replace(layout, fp8=rng.random() < 0.4)
        yield rng, gpu, model.with_lora(LoraConfig(rank=8)) if rng.random() < 0.3 else model, layout


def test_a_train_step_stays_within_the_peak_and_follows_the_gpus_rates():
    for rng, gpu, model, layout in trainer_cases(examples(800)):
        compute = rng.choice([ComputeConfig(), ComputeConfig(1.0, 1.0, 1.0, 1.0)])
        config = TrainCostConfig(compute, recompute_logprobs=False, fixed_s=0.0)
        tokens, length = 2**22, rng.choice([512, 8192, 65536])
        step_s, *slower = (
            TrainCost(find_gpu(each), model, layout, config).step_s(tokens, length)
            for each in (gpu, *slower_ones(gpu))
        )
        multiplied = model.num_active_params - model.embedding_params * (not model.tied_embeddings)
        flops = (4 if model.lora else 6) * multiplied * tokens
        peak = gpu["peak_fp8_flops" if layout.fp8 else "peak_bf16_flops"]
        assert step_s >= flops / (layout.num_gpus * peak), (gpu, model, layout, compute)
        assert_slightly_slower([step_s] * len(slower), slower, (gpu, model, layout, compute))


@pytest.mark.parametrize("name", GPUS)
def test_the_trainer_has_no_cliff_between_a_slow_gpu_and_a_fast_one(name):
    layout, model = TrainLayout(implementation="libra"), find_model("Qwen3-4B")
    gpus = [find_gpu({"base": name, "peak_bf16_flops": 1200e12 * 0.99**n}) for n in range(100)]
    times = [TrainCost(gpu, model, layout).step_s(2**20, 32768) for gpu in gpus]
    assert_slightly_slower(times[:-1], times[1:], name)


def test_a_weight_sync_stays_within_its_links_and_follows_the_gpus_rates():
    for rng, gpu, model, layout in trainer_cases(examples(400)):
        config, tp = SyncCostConfig(mode=rng.choice(["host", "direct", "disk"])), rng.choice([1, 4, 8])
        costs = [SyncCost(find_gpu(each), model, config) for each in (gpu, *slower_ones(gpu))]
        times, *slower = (
            [cost.load_s(tp, layout), cost.publish_s(8), cost.handover_s(layout)] for cost in costs
        )
        fastest = max(gpu["nvlink_bytes_per_s"], gpu["pcie_bytes_per_s"])
        assert times[0] >= 2 * model.trained_params / tp / fastest
        for each in slower:
            assert_slightly_slower(times, each, (gpu, model, layout, config))
