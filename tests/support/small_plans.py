"""Planning problems with made-up costs, small enough to try every plan, and the plans themselves by brute force."""

from itertools import product

import numpy as np
from hypothesis import assume
from hypothesis import strategies as st

from libra.core.errors import UserError
from libra.cost.hardware import find_gpu, find_model
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.sync import SyncCost
from libra.cost.training.layout import check_layout
from libra.cost.training.layout_search import ParallelSizes, TrainerLayoutConfig, layout_with
from libra.cost.training.memory import feasibility
from libra.cost.training.step_time import TrainCostConfig
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Constraints, Plan, Problem, TrainerAbilities


def history(output=(100, 400, 2_000), prompt=500, payload=100, waits_s=5.0):
    """A history with these outputs, everything else alike."""
    output = np.array(output)
    return TrajectorySizes(
        prompt_tokens=np.full(len(output), prompt),
        context_tokens=prompt + payload + output,
        output_tokens=output,
        num_turns=np.full(len(output), 2),
        waits_s=np.full(len(output), waits_s),
    )


def replica_cost(tp, *, base_s=0.02, each_s=1e-4, context_s=1e-8, capacity=100_000, prefill_s=5e-5):
    """Decode steps of `base_s` and `each_s` a sequence."""
    return ReplicaCost(
        gpu="A800",
        model="Qwen3-4B",
        tp=tp,
        decode_base_s=base_s,
        decode_per_seq_s=each_s,
        decode_per_context_token_s=context_s,
        prefill_base_s=base_s,
        prefill_per_token_s=prefill_s,
        prefill_per_attention_s=0.0,
        graph_host_s=0.008,
        eager_host_s=0.02,
        kv_capacity_tokens=capacity,
    )


def problem(num_nodes=1, gpus_per_node=8, *, model="Qwen3-4B", gpu="A800", replicas=None, **changes):
    """Qwen3-4B on A800, replicas twice as fast for twice the GPUs less a little."""
    the_gpu, the_model = find_gpu(gpu), find_model(model)
    if replicas is None:
        replicas = tuple(
            replica_cost(tp, base_s=0.02 / tp**0.8, each_s=1e-4 / tp**0.9) for tp in (1, 2, 4, 8)
        )
    settings = {
        "trainer": TrainerLayoutConfig(),
        "train_cost": TrainCostConfig(),
        "sync": SyncCost(the_gpu, the_model, gpus_per_node=gpus_per_node),
        "batch_size": 32,
        "max_concurrent_rollouts": 64,
        "max_head_offpolicyness": 1,
        "sync_interval": 1,
        "max_num_seqs": 256,
        "longest_sequence_tokens": 8_192,
    }
    return Problem(the_gpu, the_model, num_nodes, gpus_per_node, replicas, **settings | changes)


@st.composite
def problems(draw, max_gpus=16):
    """Any small problem, with or without constraints; one in five has no plan."""
    per_node = draw(st.sampled_from([8, 8, 8, 6, 4, 2, 1]))
    num_nodes = draw(st.integers(1, max_gpus // per_node))
    assume(num_nodes * per_node > 1)
    degrees = [tp for tp in (1, 2, 4, 8) if per_node % tp == 0]
    # Fewer GPUs a replica do more work a GPU, more GPUs are sooner done with a long trajectory: or just anything.
    sensible = draw(st.booleans())
    replicas = tuple(
        replica_cost(
            tp,
            base_s=0.05 / tp if sensible else draw(st.floats(1e-4, 0.1)),
            each_s=1e-4 * draw(st.floats(0.1, 2)) if sensible else draw(st.floats(1e-6, 1e-3)),
            context_s=draw(st.floats(0, 1e-6)),
            capacity=draw(st.sampled_from([1_000_000] * 6 + [20_000, 4_000])),
        )
        for tp in degrees
    )
    return problem(
        num_nodes,
        per_node,
        model=draw(st.sampled_from(["Qwen3-0.6B", "Qwen3-0.6B", "Qwen3-4B"])),
        replicas=replicas,
        batch_size=draw(st.sampled_from([1, 6, 64, 256])),
        max_concurrent_rollouts=draw(st.sampled_from([1, 16, 64, 512])),
        max_head_offpolicyness=draw(st.integers(0, 4)),
        sync_interval=draw(st.sampled_from([1, 5])),
        max_num_seqs=draw(st.sampled_from([4, 256])),
        abilities=TrainerAbilities(draw(st.booleans()), draw(st.booleans())),
        routing=draw(st.sampled_from(["by_length", "by_size", "evenly"])),
        constraints=draw(st.one_of(st.just(Constraints()), constraints(degrees))),
        stream_training=draw(st.booleans()),
        group_size=draw(st.sampled_from([1, 2])),
    )


@st.composite
def constraints(draw, degrees):
    """Some of them."""
    some = st.sampled_from([(), (), (), (1, 2), (2, 4), (1,)])
    return Constraints(
        rollout_tp=draw(st.sampled_from([(), (), tuple(degrees[:2]), tuple(degrees[-2:])])),
        train_tp=draw(some),
        train_pp=draw(some),
        train_cp=draw(some),
        micro_batch_tokens=draw(st.sampled_from([(), (), (16_384, 32_768)])),
        heterogeneous=draw(st.booleans()) and len(degrees) > 1,
        mixes=draw(st.sampled_from([(), (), ((1, 2), (1, 4), (1, 2, 4), (1, 8), (2,)), ((8,), (2, 4))])),
        granularity_gpus=draw(st.sampled_from([1, 1, 1, 2, 3])),
        min_train_gpus=draw(st.sampled_from([1, 1, 4])),
        min_rollout_gpus=draw(st.sampled_from([1, 1, 5])),
        train_gpus=draw(st.sampled_from([0, 0, 0, 4])),
        rollout_tp_list=draw(st.sampled_from([(), (), (), (), (degrees[-1], degrees[0])])),
    )


@st.composite
def histories(draw):
    """Lengths with and without a tail."""
    output = draw(st.lists(st.integers(1, 7_000), min_size=1, max_size=12))
    return history(
        output, prompt=draw(st.integers(1, 1_000)), waits_s=draw(st.sampled_from([0.0, 3.0, 500.0]))
    )


def every_plan(problem):
    """All layouts x all multisets of replicas that keep to the constraints, found without any of the planner's
    code."""
    layouts = list(_every_layout(problem))
    sets = list(_every_set(problem, problem.num_gpus))
    for layout in layouts:
        for replicas in sets:
            if _packs(problem, layout.num_gpus, replicas):
                yield Plan(layout, replicas)


def _every_layout(problem):
    limits, trainer, num = problem.constraints, problem.trainer, problem.num_gpus
    degrees = [size for size in range(1, num + 1)]
    for tokens, tp, pp, cp in product(limits.micro_batch_tokens or (0,), degrees, degrees, (1, 2, 4, 8)):
        for dp in range(1, num // (tp * pp * cp) + 1):
            size = tp * pp * cp * dp
            wanted = (
                problem.gpus_per_node % tp == 0,
                tp in (limits.train_tp or degrees),
                pp in (limits.train_pp or degrees),
                problem.model.num_layers % pp == 0 or pp in limits.train_pp,  # uneven stages only on request
                cp in (limits.train_cp or (1, 2, 4, 8)),
                cp == 1 or problem.abilities.transformer_engine,
                dp <= problem.batch_size,
                problem.abilities.uneven_batches or problem.batch_size % dp == 0,
                size >= limits.min_train_gpus,
                size % limits.granularity_gpus == 0,
                limits.train_gpus in (0, size),
            )
            if not all(wanted):
                continue
            config = TrainerLayoutConfig(
                micro_batch_tokens=tokens or trainer.micro_batch_tokens,
                sequence_parallel=problem.abilities.transformer_engine,
            )
            layout = layout_with(config, ParallelSizes(tp, pp, cp, dp, 1), problem.longest_sequence_tokens)
            try:
                check_layout(problem.model, layout)
            except UserError:
                continue
            longest = problem.longest_sequence_tokens
            if feasibility(problem.gpu, problem.model, layout, longest_sequence_tokens=longest).fits:
                yield layout


def _every_set(problem, room, largest=None):
    """Multisets of at most `room` GPUs, largest replica first."""
    limits = problem.constraints
    if limits.rollout_tp_list:
        found = [tuple(sorted(limits.rollout_tp_list, reverse=True))]
    else:
        found = _partitions([cost.tp for cost in problem.replicas], room)
    able = {
        cost.tp for cost in problem.replicas if cost.kv_capacity_tokens >= problem.longest_sequence_tokens
    }
    for replicas in found:
        if (
            replicas
            and set(replicas) <= able
            and (limits.rollout_tp_list or set(replicas) <= set(limits.rollout_tp or able))
            and sum(replicas) >= limits.min_rollout_gpus
            and len(set(replicas)) >= (2 if limits.heterogeneous else 1)
            and (not limits.mixes or tuple(sorted(set(replicas))) in limits.mixes)
        ):
            yield replicas


def _partitions(degrees, room):
    if not degrees:
        yield ()
        return
    largest = max(degrees)
    rest = [tp for tp in degrees if tp != largest]
    for count in range(room // largest + 1):
        for others in _partitions(rest, room - count * largest):
            yield (largest,) * count + others


def _packs(problem, train_gpus, replicas):
    """First fit on real nodes, after a trainer that fills them one after another."""
    free = [problem.gpus_per_node] * problem.num_nodes
    for node in range(problem.num_nodes):
        taken = min(train_gpus, free[node])
        free[node] -= taken
        train_gpus -= taken
    for tp in replicas:
        node = next((n for n, room in enumerate(free) if room >= tp), None)
        if node is None:
            return False
        free[node] -= tp
    return train_gpus == 0
