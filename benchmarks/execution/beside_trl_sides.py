# pyright: reportMissingImports=false
"""One side of `beside_trl.py`: `python beside_trl_sides.py libra|trl FOLDER`. TRL's imports no Libra."""

import json
import re
import sys
import threading
import time
from pathlib import Path
from typing import Any

_EVAL_BATCH = 43


def _reward_for(colors: list[str]) -> Any:
    def named(completions: list[Any], answer: list[str], **_: Any) -> list[float]:
        words = (set(re.findall("[a-z]+", each[0]["content"].lower())) for each in completions)
        return [
            float(said.intersection(colors) == {right}) for said, right in zip(words, answer, strict=True)
        ]

    return named


def _libra(job: dict[str, Any], folder: Path) -> dict[str, Any]:
    import executor

    found: dict[str, Any] = {}

    def note_first_step() -> None:
        while not (folder / "run/steps.jsonl").exists():
            time.sleep(0.1)
        found["first_step_at_s"] = time.time() - job["began_at"]

    threading.Thread(target=note_first_step, daemon=True).start()
    evaluation = {"eval_strategy": "steps", "eval_steps": job["eval_steps"], "num_generations_eval": 1}
    executor.train(
        job["model"],
        reward_funcs=_reward_for(job["colors"]),
        args=job["args"] | evaluation,
        train_dataset=job["train"],
        eval_dataset=job["test"],
        out=folder / "run",
    )
    return found


def _held_out_reward(trainer: Any, job: dict[str, Any]) -> float:
    """Sample one answer to each question, as Libra's evaluation does."""
    import torch

    tokenizer, scores = trainer.processing_class, list[float]()
    for start in range(0, len(job["test"]), _EVAL_BATCH):
        rows = job["test"][start : start + _EVAL_BATCH]
        inputs = tokenizer.apply_chat_template(
            [row["prompt"] for row in rows], add_generation_prompt=True, padding=True, return_tensors="pt"
        )
        with torch.no_grad(), torch.random.fork_rng():
            whole = trainer.model.generate(**inputs, generation_config=trainer.generation_config)
        texts = tokenizer.batch_decode(whole[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        scores += _reward_for(job["colors"])(
            [[{"content": each}] for each in texts], [row["answer"] for row in rows]
        )
    return sum(scores) / len(scores)


def _trl(job: dict[str, Any], folder: Path) -> dict[str, Any]:
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import GRPOConfig, GRPOTrainer

    found: dict[str, Any] = {"step_ends_s": [], "rewards": {}}

    class Clock(TrainerCallback):
        evaluating_s = 0.0

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            found["step_ends_s"].append((ended_at := time.time()) - job["began_at"] - self.evaluating_s)
            if state.global_step % job["eval_steps"] == 0:
                found["rewards"][state.global_step] = _held_out_reward(trainer, job)
                self.evaluating_s += time.time() - ended_at
            print(found, flush=True)

    config = GRPOConfig(str(folder / "run"), **job["args"], disable_tqdm=True)
    trainer = GRPOTrainer(
        job["model"], _reward_for(job["colors"]), config, Dataset.from_list(job["train"]), callbacks=[Clock()]
    )
    trainer.train()
    return found


if __name__ == "__main__":
    _folder = Path(sys.argv[2])
    _found = {"libra": _libra, "trl": _trl}[sys.argv[1]](
        json.loads((_folder / "job.json").read_text()), _folder
    )
    (_folder / "result.json").write_text(json.dumps(_found))
