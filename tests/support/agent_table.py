"""A small table of an agent's turns."""

import random

import pandas as pd


def agent_table(seed: int = 0) -> pd.DataFrame:
    """Return four steps of four groups of four episodes, each with four turns."""
    rng = random.Random(seed)
    return pd.DataFrame(
        {
            "step": episode // 16,
            "trajectory_id": episode,
            "prompt_id": episode // 4,
            "turn": turn,
            "prompt_tokens": 800 + 500 * turn,
            "output_tokens": rng.randrange(20, 300),
            "tool_name": "shell",
            "tool_latency_s": round(rng.uniform(1, 40), 1),
        }
        for episode in range(64)
        for turn in range(4)
    )
