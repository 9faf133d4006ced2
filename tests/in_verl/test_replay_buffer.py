"""verl's own sampler and Libra's training loop make the same batches of the same completions."""

import random
from types import SimpleNamespace

import pandas as pd
import pytest

import sim

pytestmark = [pytest.mark.real, pytest.mark.soak, pytest.mark.filterwarnings("ignore")]

GROUPS, STEPS, NUM_PROMPTS = 4, 12, 400
TRAIN_S = 1e6
"""All given times are so long that those of Libra's engines and weight syncs change no order."""


class Queue:
    """The part of TransferQueue that the sampler uses, on a clock of its own."""

    def __init__(self, lives_s):
        self.lives_s, self.now_s, self.step = lives_s, 0.0, 1
        self.prompts, self.num_submitted, self.cleared = {}, 0, []

    def submit(self, count):
        for number in range(self.num_submitted, self.num_submitted + count):
            self.prompts[str(number)] = self.step, self.now_s + self.lives_s[number]
        self.num_submitted += count

    def kv_list(self):
        tags = {}
        for uid, (step, end_s) in self.prompts.items():
            status = "finished" if end_s <= self.now_s else "running"
            tags[uid] = {"is_prompt": True, "status": status, "global_steps": step}
            if status == "finished":
                tags[f"{uid}_0_0"] = {}
        return {"train": tags}

    def kv_clear(self, partition_id, keys):
        for key in keys:
            self.prompts.pop(key, None)


class Polling:
    """Polls at each completion. verl leaves the order of one step's prompts to a set; here it is Libra's."""

    queue, has_one_limit = None, False

    def _wait_for_next_poll(self, partition_id, last_debug_time):
        queue = self.queue
        queue.now_s = min(end_s for _, end_s in queue.prompts.values() if end_s > queue.now_s)
        return last_debug_time

    def _select_prompt_uids(self, partition_id, sampleable_keys, batch_size):
        prompts = self.queue.prompts
        in_order = sorted(
            sampleable_keys, key=lambda uid: prompts[uid][1] if self.has_one_limit else int(uid)
        )
        return super()._select_prompt_uids(partition_id, in_order, batch_size)


def batches_of_verl(monkeypatch, lives_s, ahead, threshold, strategy):
    """Drive the sampler as verl's V1 trainer does: the warm-up batches, and one more at the start of each step."""
    from verl.trainer.ppo.v1 import replay_buffer

    class Sampler(Polling, replay_buffer.ReplayBufferAsync):
        pass

    queue = Sampler.queue = Queue(lives_s)
    monkeypatch.setattr(replay_buffer, "tq", queue)
    sampler = Sampler("separate_async", SimpleNamespace(), threshold, strategy, {}, refill_fn=queue.submit)
    sampler.has_one_limit = threshold == ahead + 1
    queue.submit(int(ahead * GROUPS))
    batches, oldest = [], 0
    for queue.step in range(1, STEPS + 1):
        queue.submit(GROUPS)
        batch, _ = sampler.sample(queue.step, "train", GROUPS)
        uids = [key.split("_")[0] for key in batch.keys]
        oldest = max(oldest, *(queue.step - sampler.prompt_global_steps["train"][uid] for uid in uids))
        batches.append(sorted(map(int, uids)))
        queue.now_s += TRAIN_S
    return batches, oldest


def batches_of_libra(path, lives_s, ahead, threshold, strategy):
    numbers = range(len(lives_s))
    table = {
        "trajectory_id": numbers,
        "prompt_id": numbers,
        "turn": 0,
        "prompt_tokens": 8,
        "output_tokens": 1,
        "tool_name": "reward",
        "tool_latency_ms": [1e3 * each for each in lives_s],  # In seconds, they would look like a wrong unit.
    }
    pd.DataFrame(table).to_parquet(path)
    job = {
        "model_arch_config": "Qwen3-0.6B",
        "hardware_config": "A800",
        "cluster": {"num_nodes": 1, "gpus_per_node": 2},
        "train_gpus": 1,
        "trainer": {"logits_chunk_tokens": 4096},
        "heterogeneous_rollout": {"instances": [{"tp": 1}]},
        "workload": {"kind": "turns", "path": str(path), "order": "file"},
        "batch_size": GROUPS,
        "n_samples": 1,
        "total_steps": STEPS,
        "policies.admission.beyond_last_step": True,
        "max_batches_ahead": ahead,
        "max_head_offpolicyness": None if threshold is None else threshold - 1,
        "policies.training.on_stale": "wait" if strategy == "wait" else "drop_finished",
        "cost.train.fixed_s": TRAIN_S,
        "sim": {"metrics_period_s": 0, "tool_timeout_s": 1e12, "max_sim_s": 1e12},
    }
    trained = sim.run(job).trajectories.query("place == 'trained'")
    return [sorted(rows["group_id"]) for _, rows in trained.groupby("train_step")]


@pytest.mark.parametrize("strategy", ["drop", "wait"])
@pytest.mark.parametrize("seed", range(60))
def test_the_batches_are_the_same(monkeypatch, tmp_path, seed, strategy):
    rng = random.Random(seed)
    ahead = rng.choice([0.5, 1, 1, 1.5, 2])
    threshold = rng.choice([None, 8, *(int(ahead + 0.5) + more for more in (1, 1, 2))])
    scale_s = rng.choice([0.5, 2, 5]) * TRAIN_S
    lives_s = [scale_s * rng.lognormvariate(0, 1) for _ in range(NUM_PROMPTS)]
    expected, oldest = batches_of_verl(monkeypatch, lives_s, ahead, threshold, strategy)
    found = batches_of_libra(tmp_path / "turns.parquet", lives_s, ahead, threshold, strategy)
    if threshold is not None and oldest >= threshold:
        # verl waits only for the next step, so it can be left with more old groups than a step takes.
        assert (strategy, ahead > 1) == ("wait", True)
        assert found != expected
        print("verl trained on a group beyond its own limit")
    else:
        assert found == expected
