"""The 80 % ranges of a step and of the ratio of two setups, and what widens them (docs/how-to/advice.md).

`python -m benchmarks.advice_runs` prints `STEP`, `RATIO` and `PAIRS`, with each source left out in turn.
"""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from libra.cost.hardware import Gpu, Model, catalogue_name

Range = tuple[float, float]
STEP: Final = (0.75, 1.5)
RATIO: Final = (0.83, 1.17)
"""Measured over predicted, at the 10th and 90th percentile. A ratio is of the faster setup over the slower."""
PAIRS: Final[dict[str, tuple[int, float, float]]] = {
    "dynamic batching": (3, 0.48, 1.0),
    "CUDA graphs": (2, 0.73, 0.95),
    "trainer layout": (10, 0.38, 1.12),
    "recomputation": (1, 0.99, 0.99),
    "no offloading": (1, 0.69, 0.69),
    "rollout TP": (9, 0.56, 1.19),
    "token budget": (3, 0.96, 1.18),
    "engine memory": (1, 0.72, 0.72),
    "placement": (4, 0.62, 0.96),
    "sequence limit": (1, 0.52, 0.52),
}
"""By kind of change: the number of published pairs, and their least and greatest measured ratio."""
LEAST_GAIN: Final = 1.05
"""A framework's job is left as it is unless a setup is faster by this factor."""
LEAST_TP_GAIN: Final = 1.1
"""The same for a change of the engines' TP size."""
LEAST_MEMORY_GAIN: Final = 1.08
"""The same for a change that takes more memory: about the median error of a ratio."""
_WIDER: Final = 2.0
"""An assumption: what is not modelled may make a step so many times as long or as short."""
_MINOR: Final = re.compile(
    r"validation|evaluation|checkpoints|fused kernels|kernel\W|engine options|interleaved|partial FSDP|"
    r"routing replay|DeepEP|multi-token|LoRA in the critic|the data plane|offloading between stages"
)
_ONLY_FASTER: Final = re.compile(r"partial rollouts|skipped|shared prompts|dynamic scheduling|INT4|LoRA")
_ONLY_SLOWER: Final = re.compile(
    r"a (teacher|reward model|second rollout)|images|profiling|offloading|deterministic|quant|tools|TRL|transformers"
)
"""With the two above, the beginnings of topics. One that matches none widens both ends."""
ENGINE_OPTIONS: Final = {
    "an engine's option": r"(^--sglang-|engine_kwargs\.|vllm_kwargs\.|sglang_cfg\.)(?!.*(log|metric|port=|seed|"
    r"router|timeout|parser|tokenizer|context.length|model_len|swap_space|preprocessor|prefill.size|backend=f))"
}
"""The unread options of engines, but for those that are known to matter little."""
_NEMO_MODELS: Final = ("DeepSeek-V3", "Qwen3-235B-A22B", "Qwen3-30B-A3B", "Nemotron-3-Nano-30B-A3B")
"""The mixtures of experts that NeMo RL's profile was fitted to. Left out of that fit, one is far off."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """percent: the error of a step without a log. basis: what it rests on. margin: the error of a ratio.

    measured: the ranges of both, where runs give them. doubts: what is not modelled and can dominate.
    """

    percent: float
    basis: str
    margin: float = 0.0
    measured: tuple[Range, Range] | None = None
    doubts: tuple[str, ...] = ()

    @property
    def margin_percent(self) -> float:
        """The smallest gain that tells two setups apart."""
        return max(1.0, self.margin)

    def widened(self, topics: Sequence[str]) -> "Evidence":
        """Return the evidence for a job in which these are not modelled."""
        return replace(self, doubts=(*self.doubts, *(each for each in topics if not _MINOR.match(each))))

    def step_range(self, step_s: float) -> Range:
        """Return the range of a step that is simulated to take so long."""
        low, high = self.measured[0] if self.measured else _around(self.percent)
        low /= _WIDER if any(not _ONLY_SLOWER.match(each) for each in self.doubts) else 1
        high *= _WIDER if any(not _ONLY_FASTER.match(each) for each in self.doubts) else 1
        return low * step_s, high * step_s

    def ratio_range(self, ratio: float) -> Range:
        """Return the range of a simulated ratio of two steps. A doubt may take or add half of the change."""
        low, high = self.measured[1] if self.measured else _around(self.margin_percent)
        if self.measured and ratio > 1:
            low, high = 1 / high, 1 / low
        scale = scale_of(ratio) if self.measured else 1.0
        ratios = (ratio**0.5, ratio**1.5) if self.doubts else (ratio,)
        return low**scale * min(ratios), high**scale * max(ratios)


def scale_of(ratio: float) -> float:
    """Return the power of `RATIO` for a predicted ratio, whose error grows with the change."""
    return 1 + abs(math.log(ratio))


def _around(percent: float) -> Range:
    """Return the factors on a prediction whose error is at most this share of the truth."""
    return 1 / (1 + percent / 100), 1 / (1 - min(0.75, percent / 100))


def evidence_for(framework: str, gpu: Gpu, model: Model) -> Evidence:
    """Return the evidence for a job of this framework, GPU and model."""
    basis = "published runs of verl, slime and NeMo RL"
    evidence = Evidence(100 * (STEP[1] - 1), basis, 100 * (1 - 1 / RATIO[1]), (STEP, RATIO))
    if framework == "nemo_rl" and model.num_experts and catalogue_name(model) not in _NEMO_MODELS:
        return evidence.widened([f"NeMo RL's own costs for {model.name} on {gpu.name}"])
    return evidence.widened(["TRL's own costs, which no run has checked"] if framework == "trl" else [])


def pairs_of(name: str) -> tuple[int, float, float]:
    """Return the number of published pairs that made this change, and their least and greatest, in per cent."""
    count, least, most = max(PAIRS.get(each, (0, 1.0, 1.0)) for each in name.split(" with "))
    return count, 100 * (least - 1), 100 * (most - 1)


def ranges_of(shares: Mapping[str, float]) -> dict[str, tuple[int, float, float]]:
    """Return for each change that pairs of its kind have measured their number, and the range of its share."""
    after, found = 100.0, dict[str, tuple[int, float, float]]()
    for name, percent in shares.items():
        before, after = after, after + percent
        if count := pairs_of(name)[0]:
            low, high = (after * each ** scale_of(after / before) - before for each in RATIO)
            found[name] = count, low, high
    return found
