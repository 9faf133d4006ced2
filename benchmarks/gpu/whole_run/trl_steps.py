"""Runs TRL's GRPO for the phase `trl`, in a process of its own. One trainer and one engine serve all candidates."""

# pyright: reportMissingImports=false

import gc
import os
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.gpu.progress import Progress
from benchmarks.gpu.whole_run.job import Job, reward_of
from benchmarks.gpu.whole_run.trl_script import Script
from libra.cost.layers import LoraConfig


class Steps:
    """Times TRL's steps, and forces the job's lengths on its engine."""

    def __init__(self, job: Job, folder: Path, lora: LoraConfig | None, sleeps: bool, liger: bool) -> None:
        os.environ |= {"VLLM_USE_FLASHINFER_SAMPLER": "0", "VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1"}
        os.environ["USE_HUB_KERNELS"] = "0"  # By default, transformers 5.27 fetches kernels from the hub.
        os.environ.setdefault("VLLM_HOST_IP", "127.0.0.1")
        self._job, self._clock = job, Progress()
        self._generated_at, self._updated_at = list[float](), list[float]()
        self._script = Script(job)
        self.start: dict[str, float] = {}
        self._trainer = self._build(folder, lora, sleeps, liger)
        self.start["start_s"] = self._clock.elapsed_s
        engine = self._trainer.vllm_generation.llm
        engine.generate = partial(self._script.generate, engine.generate)

    def _build(self, folder: Path, lora: LoraConfig | None, sleeps: bool, liger: bool) -> Any:
        import torch
        from datasets import Dataset
        from transformers import TrainerCallback
        from trl import GRPOConfig, GRPOTrainer

        job, on_gpu, updated = self._job, torch.cuda.is_available(), self._updated

        class Clock(TrainerCallback):
            def on_step_end(self, *_: Any, **__: Any) -> None:
                if on_gpu:
                    torch.cuda.synchronize()
                updated()

        config = GRPOConfig(
            output_dir=str(folder / "out"),
            model_init_kwargs={"dtype": "bfloat16" if lora and on_gpu else "float32"},
            per_device_train_batch_size=1,
            gradient_accumulation_steps=job.batch_size,
            num_generations=job.samples,
            shuffle_dataset=False,
            max_completion_length=job.output_tokens,
            generation_kwargs={"detokenize": False, "ignore_eos": True, "stop_token_ids": []},
            bf16=on_gpu,
            use_liger_kernel=liger,
            optim="adamw_torch_fused",
            gradient_checkpointing=False,
            use_vllm=True,
            vllm_mode="colocate",
            vllm_gpu_memory_utilization=0.2,
            vllm_enable_sleep_mode=sleeps,
            vllm_max_model_length=job.sequence_tokens,
            vllm_importance_sampling_correction=False,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        prompts: list[Any] = job.texts()
        agent: dict[str, Any] = {}
        if self._script.has_tools:
            prompts = [[{"role": "user", "content": text}] for text in prompts]
            agent = {"tools": [self._script.shell], "processing_class": self._script.tokenizer(folder)}
        return GRPOTrainer(
            str(folder),
            reward_funcs=self._reward,
            args=config,
            train_dataset=Dataset.from_dict({"prompt": prompts}),
            callbacks=[Clock()],
            peft_config=lora and _for_peft(lora),
            **agent,
        )

    def _reward(self, completion_ids: list[list[int]], **_: Any) -> list[float]:
        self._script.end_step(completion_ids)
        self._generated_at.append(time.perf_counter())
        return [reward_of(ids) for ids in completion_ids]

    def _updated(self) -> None:
        self._updated_at.append(time.perf_counter())
        self.start.setdefault("first_step_s", self._clock.elapsed_s)
        train_s = self._updated_at[-1] - self._generated_at[-1]
        self._clock.row("trl", f"step {len(self._updated_at)}, trained in {train_s:.2f} s")

    def run(self, size: int, recompute: bool, *, trial: bool) -> dict[str, float] | None:
        """Return the figures of the timed steps, or None if memory ran out. A trial reuses the last rollouts."""
        import torch

        job, trainer = self._job, self._trainer
        first, steps = (1, 2) if trial else (job.warmup_steps, job.steps)
        args, self._generated_at, self._updated_at = trainer.args, [], []
        self._script.reuses = trial
        self._script.begin_step()
        args.per_device_train_batch_size, args.gradient_checkpointing, args.max_steps = size, recompute, steps
        args.gradient_accumulation_steps = args.steps_per_generation = job.batch_size // size
        trainer._train_batch_size = size
        trainer.model.gradient_checkpointing_disable()
        trainer.model.zero_grad()
        trainer.optimizer = trainer.lr_scheduler = trainer._buffered_inputs = None
        trainer.accelerator.free_memory()
        gc.collect()
        torch.cuda.empty_cache()
        try:
            trainer.train()
        except torch.OutOfMemoryError:
            return None
        if not all(each.isfinite().all() for each in trainer.model.parameters()):
            raise RuntimeError("TRL's weights are no longer finite, so its times do not count")
        train_s = (sum(self._updated_at[first:]) - sum(self._generated_at[first:])) / (steps - first)
        if trial:
            return {"train_s": train_s}
        step_s = (self._updated_at[-1] - self._updated_at[first - 1]) / (steps - first)
        tokens = sum(each.num_tokens for each in job.trajectories())
        return {
            "step_s": step_s,
            "train_s": train_s,
            "trained_tokens_per_s": tokens / step_s,
            "padded_over_real_tokens": self._padded_tokens() / tokens,
            "prefix_hit_rate": self._script.prefix_hit_rate(),
        }

    def _padded_tokens(self) -> int:
        """Return the size of the last step's micro-batches. Raises RuntimeError if the loss covers other tokens."""
        batches = self._trainer._buffered_inputs
        in_loss = sum(int((each["completion_mask"] * each.get("tool_mask", 1)).sum()) for each in batches)
        if in_loss != sum(self._job.lengths()):
            raise RuntimeError(f"TRL has trained on {in_loss} generated tokens, which are not the job's")
        return sum(each["prompt_ids"].numel() + each["completion_ids"].numel() for each in batches)

    def candidates(self, sizes: Sequence[int]) -> Iterator[dict[str, Any]]:
        """Yield a row for each micro-batch size, which recomputes only if it must.

        Once one has run whole steps, another does so only if it trains faster in a trial.
        """
        best_s, waiting = None, [(size, False) for size in sizes]
        while waiting:
            size, recompute = waiting.pop(0)
            found = self.run(size, recompute, trial=best_s is not None)
            if found and best_s is not None and found["train_s"] < best_s:
                yield {"micro_batch_size": size, "recompute": recompute} | found
                found = self.run(size, recompute, trial=False)
            if found and "step_s" in found:
                best_s = min(found["train_s"], best_s or found["train_s"])
            if not (found or recompute):
                waiting.insert(0, (size, True))
            yield {"micro_batch_size": size, "recompute": recompute} | (found or {"out_of_memory": True})


def _for_peft(lora: LoraConfig) -> Any:
    import peft

    targets = list(lora.target_modules) or "all-linear"
    return peft.LoraConfig(
        r=lora.rank, lora_alpha=round(lora.alpha), target_modules=targets, task_type="CAUSAL_LM"
    )
