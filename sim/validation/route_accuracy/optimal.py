"""Leave-one-trajectory-out evaluation of the Bayes-optimal length predictor in `bayes`."""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from libra.core.streams import stream
from libra.workloads.preset import load_preset
from libra.workloads.synthetic import PresetWorkload
from libra.workloads.table import Floats, Ints
from sim.validation.route_accuracy.asked import Asked
from sim.validation.route_accuracy.bayes import Generator, Posterior, Sums, particles
from sim.validation.route_accuracy.scores import bucket_of


@dataclass(frozen=True)
class BayesAnswers:
    """The Bayes-optimal prediction of the remaining-length bucket at each tool return.

    Attributes:
        guess: The most probable bucket.
        certainty: That bucket's probability. On average, it should match the accuracy.
        split: Whether two halves of the Monte Carlo samples pick different buckets. Only then could more
            samples change the guess, so this bounds the sampling error.
    """

    guess: Ints
    certainty: Floats
    split: Ints


def optimal(
    asked: Asked,
    workload: PresetWorkload,
    edges: tuple[float, ...],
    *,
    seed: int,
    on_prompt: Callable[[], object] = lambda: None,
) -> BayesAnswers:
    """Predict the remaining-length bucket at each tool return from the Bayesian posterior.

    Args:
        asked: The trajectories of `workload`, with equally many samples per prompt.
        workload: Must have one epoch, a group correlation below 1, and no custom drift, scale, tail or cap.
        seed: The Monte Carlo seed.
    """
    preset = load_preset(workload.preset)
    sums = Sums(preset, int(preset.turns.maximum), stream(seed, "route_accuracy.sums"))
    generators = _generators(asked, workload)
    size = len(edges) + 1
    guess: list[int] = []
    certainty: list[float] = []
    split: list[int] = []
    for prompt, members in asked.by_prompt().items():
        num_turns = np.array([len(asked.trajectories[i].returns) + 1 for i in members])
        tokens = np.array([asked.trajectories[i].output_tokens for i in members])
        others = [(np.delete(num_turns, i), np.delete(tokens, i)) for i in range(len(members))]
        generator = generators[asked.chunk[members[0]]]
        turns, output = particles(generator, others, stream(seed, "route_accuracy.particles", prompt))
        for at, member in enumerate(members):
            posterior = Posterior(generator, sums, turns[at], output[at])
            before = 0
            for k, returned in enumerate(asked.trajectories[member].returns, start=1):
                so_far = returned.output_tokens
                rest, weight = posterior.after(returned.tool, returned.status, so_far - before, so_far, k)
                before = so_far
                bucket = bucket_of(rest, edges)
                first, second = (np.bincount(bucket[i::2], weight[i::2], size) for i in (0, 1))
                both = first + second
                guess.append(int(both.argmax()))
                certainty.append(float(both.max()))
                split.append(int(first.argmax() != second.argmax()))
        on_prompt()
    return BayesAnswers(np.array(guess), np.array(certainty), np.array(split))


def _generators(asked: Asked, workload: PresetWorkload) -> list[Generator]:
    """Return the synthetic workload's parameters for each block of trajectories generated together.

    The parameters differ because tool failure odds depend on the remaining lengths within a block.
    """
    preset = load_preset(workload.preset)
    rho, lengthens = workload.group_correlation, workload.failure_lengthens
    logs: list[list[float]] = [[] for _ in range(max(asked.chunk) + 1)]
    for chunk, each in zip(asked.chunk, asked.trajectories, strict=True):
        logs[chunk].extend(math.log(each.output_tokens - returned.output_tokens) for returned in each.returns)
    return [
        Generator(
            preset,
            preset.group_correlation if rho is None else rho,
            preset.failure_lengthens if lengthens is None else lengthens,
            float(np.mean(of_chunk)) if of_chunk else 0.0,
            float(np.var(of_chunk)) if of_chunk else 0.0,
        )
        for of_chunk in logs
    ]
