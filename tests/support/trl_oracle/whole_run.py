"""Trains with TRL, which is killed once and resumed: `python whole_run.py FOLDER SETTINGS`. It imports no Libra.

The first call ends during the fifth step, and the second resumes after the third. `generated.json` then holds the
prompt and reward of each training completion that a step has generated.
"""

import json
import os
import sys
from pathlib import Path

from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer

ROOT = Path(sys.argv[1])
COUNTS = ROOT / "generated.json"
IS_RESUMED = COUNTS.exists()
generated = json.loads(COUNTS.read_text()) if IS_RESUMED else {}


def length(prompts, completions, trainer_state, **_):
    step = trainer_state.global_step + 1
    if step >= 5 and not IS_RESUMED:
        os._exit(9)
    if trainer.model.training:
        generated[str(step)] = list(zip(prompts, map(len, completions), strict=True))
        COUNTS.write_text(json.dumps(generated))
    return [float(len(each)) for each in completions]


def prompts_of(numbers):
    return Dataset.from_list([{"prompt": f"Say {number}"} for number in numbers])


settings = {"max_steps": 8, "save_steps": 3, "logging_steps": 1, "log_completions": True, "report_to": []}
settings |= {"per_device_train_batch_size": 16, "num_generations": 4, "max_completion_length": 48}
settings |= {"use_cpu": True, "bf16": False, "disable_tqdm": True, "num_completions_to_print": 1}
trainer = GRPOTrainer(
    str(ROOT / "model"),
    length,
    GRPOConfig(str(ROOT / "output"), **settings | json.loads(sys.argv[2])),
    prompts_of(range(64)),
    prompts_of(range(100, 104)),
)
trainer.train(resume_from_checkpoint=IS_RESUMED)
