"""Small real jobs whose simulated tools, rewards and starts take given times."""

import warnings

import sim

HEADER = "trajectory_id,prompt_id,turn,prompt_tokens,output_tokens,tool_name,tool_latency_s,start_latency_s\n"


def table(folder, *, calls=(), reward_s=0.0, start_s=0.0, count=256, tokens=20):
    """Write equal trajectories in groups of 4, each with a call of each of these times."""
    rows = [
        f"{number},{number // 4},{turn},{100 + (tokens + 10) * turn},{tokens},shell,{seconds},{start_s}\n"
        for number in range(count)
        for turn, seconds in enumerate((*calls, reward_s))
    ]
    (folder / "turns.csv").write_text(HEADER + "".join(rows))
    return {"kind": "turns", "path": str(folder / "turns.csv"), "order": "file"}


def job(environment, simulated, *, batch=32, steps=2, staleness=0, **executor):
    """Return a job on two engines and two training GPUs."""
    return {
        "name": "slots",
        "hardware_config": "H100",
        "model_arch_config": "Qwen3-1.7B",
        "cluster": {"num_nodes": 2, "gpus_per_node": 2},
        "train_gpus": 2,
        "batch_size": batch,
        "n_samples": 4,
        "total_steps": steps,
        "max_head_offpolicyness": staleness,
        "max_concurrent_rollouts": batch * (staleness + 1),
        "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 2}], "max_model_len": 16384},
        "workload": {"kind": "environment", "environment": environment, "simulated": simulated},
        "executor": {"model_path": "Qwen/Qwen3-1.7B", "weight_sync": {"mode": "direct"}, **executor},
    }


def run(job, **settings):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return sim.run(job, set=settings)
