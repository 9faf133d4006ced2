"""What `RestPredictor` says, by leave-one-trajectory-out.

For each trajectory a predictor learns all trajectories of other prompts in the order of the file, is brought up to
date, learns the other samples of its prompt one by one as it would in a run, and is asked. That is exact: nothing
is unlearned or approximated. The first part is shared by the samples of a prompt, so the work is one pass per prompt;
the state after it is copied for each sample.
"""

import pickle
from collections.abc import Callable

import numpy as np

from libra.policies.causal.predictor import PredictorConfig, RestPredictor
from libra.policies.causal.signals import SignalConfig
from sim.validation.route_accuracy.asked import Asked
from sim.validation.route_accuracy.scores import Answers, bucket_of

_UPPER = 0.9


def learned(
    asked: Asked,
    edges: tuple[float, ...],
    config: PredictorConfig,
    signals: SignalConfig,
    on_prompt: Callable[[], object] = lambda: None,
) -> Answers:
    """The bucket with the largest probability; those of the expected rest and its P90. on_prompt: progress."""
    num = sum(len(each.returns) for each in asked.trajectories)
    starts = np.cumsum([0, *(len(each.returns) for each in asked.trajectories)]).tolist()
    guess = np.empty(num, dtype=np.int64)
    mean, upper = np.empty(num), np.empty(num)
    for members in asked.by_prompt().values():
        base = RestPredictor(config, signals)
        of_prompt = set(members)
        base.learn_all(each for i, each in enumerate(asked.trajectories) if i not in of_prompt)
        state = pickle.dumps(base)
        for position in members:
            predictor: RestPredictor = pickle.loads(state)
            for other in members:
                if other != position:
                    predictor.learn(asked.trajectories[other])
            one = asked.trajectories[position]
            for k, returned in enumerate(one.returns, start=1):
                rest = predictor.rest(
                    one.prompt_id, one.prompt_tokens, returned.output_tokens, one.returns[:k]
                )
                row = starts[position] + k - 1
                guess[row] = int(np.argmax(rest.bucket_probabilities(edges)))
                mean[row], upper[row] = rest.mean_tokens, rest.quantile(_UPPER)
        on_prompt()
    return Answers(guess, bucket_of(mean, edges), bucket_of(upper, edges))
