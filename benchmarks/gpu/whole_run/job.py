"""A GRPO job of fixed size for a model with random weights: every step has the same tokens, whoever runs it."""

# pyright: reportMissingImports=false

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import cycle
from pathlib import Path
from statistics import NormalDist
from typing import Final

import numpy as np

from benchmarks.gpu.shapes import model_config
from benchmarks.gpu.trace import Trajectory, Turn
from executor.tasks.environments.base import End, Observation, Task, TurnRules
from executor.tasks.tools.result import ToolResult
from executor.testing.tiny_model import make_tiny_model
from executor.trainer.models.shape import shape_from
from libra.cost.hardware import Model

_TAIL_SIGMA: Final = 0.9


@dataclass(frozen=True, slots=True)
class Job:
    """A step trains on `prompts` x `samples` answers. The first `warmup_steps` of `steps` are not timed.

    With `mean_output_tokens`, answers have log-normal lengths of that mean, and `output_tokens` is their limit.
    """

    prompts: int = 16
    samples: int = 8
    prompt_tokens: int = 256
    output_tokens: int = 768
    steps: int = 5
    warmup_steps: int = 2
    mean_output_tokens: int = field(default=0, kw_only=True)

    @property
    def batch_size(self) -> int:
        """Trajectories of a step."""
        return self.prompts * self.samples

    @property
    def sequence_tokens(self) -> int:
        """Length of the longest trajectory."""
        return self.prompt_tokens + self.output_tokens

    @property
    def is_played(self) -> bool:
        """Whether Libra has to force the lengths."""
        return bool(self.mean_output_tokens)

    def trajectories(self) -> list[Trajectory]:
        """Return the trajectories of a step, group by group."""
        turns = (Turn(self.prompt_tokens, length, 0.0) for length in self.lengths())
        return [Trajectory(str(i), (turn,)) for i, turn in enumerate(turns)]

    def lengths(self) -> list[int]:
        """The lengths of a step's answers, group by group. Long-tailed ones are evenly spaced quantiles, shuffled."""
        if not self.mean_output_tokens:
            return [self.output_tokens] * self.batch_size
        shares = (np.random.default_rng(0).permutation(self.batch_size) + 0.5) / self.batch_size
        lengths = np.exp([NormalDist(sigma=_TAIL_SIGMA).inv_cdf(share) for share in shares])
        for _ in range(20):  # Each round makes up for what the limit has cut off.
            lengths = np.minimum(lengths * self.mean_output_tokens / lengths.mean(), self.output_tokens)
        return [max(1, round(length)) for length in lengths]

    def texts(self) -> list[str]:
        """The prompts of all steps: random letters, which the model's byte-level tokenizer takes one by one."""
        size = ((self.steps + 1) * self.prompts, self.prompt_tokens)
        letters = np.random.default_rng(0).integers(ord("a"), ord("z") + 1, size, dtype=np.uint8)
        lengths = [each.new_tokens(0) for each in self.trajectories()[:: self.samples]]
        return [row[:length].tobytes().decode() for row, length in zip(letters, cycle(lengths))]


def reward_of(token_ids: Sequence[int]) -> float:
    """A checksum, so that the rewards of a group differ and no group is left out of a step."""
    return sum(token_ids) % 1000 / 1000


@dataclass(frozen=True, slots=True)
class _Episode:
    first_prompt: Observation

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> End:
        return End(reward_of(turn_token_ids))

    def observe(self, result: ToolResult) -> End:
        return End(0.0)


class JobEnvironment:
    """The job as an environment of the executor."""

    def __init__(self, config: Job) -> None:
        self.tasks = [Task(i, text) for i, text in enumerate(config.texts())]
        self.turn_rules = TurnRules(config.output_tokens)

    def reset(self, task: Task, rng: np.random.Generator) -> _Episode:
        """An episode of one turn."""
        return _Episode(Observation(text=task.text))


def write_random_model(folder: Path, model: Model) -> None:
    """A Hugging Face folder in bfloat16. Call it in a process of its own: it draws on the GPU if there is one."""
    import torch
    from safetensors.torch import save_file

    make_tiny_model(folder)  # for its tokenizer
    special = json.loads((folder / "generation_config.json").read_text())
    config = model_config(model, "bfloat16") | special | {"bos_token_id": None}
    (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n")
    torch.manual_seed(0)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    weights = {}
    for name, size in shape_from(config, folder).weight_shapes():
        weight = torch.ones(size, dtype=torch.bfloat16, device=device)
        weights[name] = (weight if name.endswith("norm.weight") else weight.normal_(0.0, 0.02)).cpu()
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
