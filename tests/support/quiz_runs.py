"""Whole runs of the quiz in `answers.py`, in each of its forms."""

import itertools
import sys
from pathlib import Path

from tests.support import answers, scripted

FORMS = ("environment", "reward", "group_reward", "agent")
SHORT_WAITS = "executor.outage_limit_s=2"
RAMBLES = "Hmm, " * 100


def quiz(folder, form="environment", row=(), **settings):
    """Return the quiz as `workload.environment`. row: more columns of its data."""
    if form == "environment":
        return {"kind": f"{answers.__name__}:Quiz", **settings}
    rows = [{"prompt": f"0.{i}?", "folder": str(folder), **dict(row)} for i in range(40)]
    scripted.write_rows(folder / "d.jsonl", rows)
    if form == "command":
        call = "print(json.dumps(dict(reward=agent(json.load(sys.stdin), os.getenv(URL), os.getenv(KEY)))))"
        code = f"from {answers.__name__} import *; URL, KEY = 'OPENAI_BASE_URL', 'OPENAI_API_KEY'; {call}"
        own = {"command": f'exec {sys.executable} -c "{code}"', "cwd_path": str(Path(__file__).parents[2])}
        return {"kind": "agent", "data_path": "d.jsonl", **own, **settings}
    kind, key = ("agent", "function") if form == "agent" else ("dataset", "reward_function")
    return {"kind": kind, "data_path": "d.jsonl", key: f"{answers.__name__}:{form}", **settings}


def train_on(folder, task, *groups, sets=(), **options):
    """Train one step per group. The samples of the nth prompt give the answers of the nth group, in turn."""
    left = {number: itertools.cycle(group) for number, group in enumerate(groups)}

    def script(prompt, turn):
        number = int(prompt.partition("?")[0].rpartition(".")[2])
        return "Yes" if "Sure?" in prompt else next(left[number % len(groups)])

    sizes = [f"{key}={len(groups[0])}" for key in ("batch_size", "n_samples", "max_concurrent_rollouts")]
    job = f"total_steps={len(groups)}", "workload.shuffle=false", *scripted.RARE_POLLS
    return scripted.train(folder, task, script, *sizes, *job, *sets, **options)


def dropped_for_errors(row):
    """Return a step's drops, without the groups that were sampled again because their failure came last."""
    return {reason: count for reason, count in row["dropped"].items() if reason != "requeued"}


def rewards_by_answer(run, step=1):
    """Return the reward with which each answer was trained on. A ramble counts as its first word."""
    found = {}
    for sample in run.trainer.batches[step].samples:
        text = bytes(int(each) for each in sample.tokens[sample.loss_mask] if each < 256).decode()
        found[text.removesuffix("Yes").split(",")[0]] = sample.reward
    return found
