"""Leave-one-trajectory-out evaluation of `RestPredictor`, the learned remaining-length predictor.

For each tested trajectory, a predictor first trains on all other prompts, in file order. It then learns the
same prompt's other samples one by one, as in a run. Nothing is unlearned or approximated. To save time, the
samples of a prompt share the first stage, and each continues from its own copy of the resulting state. The
cost is therefore one pass over the data per prompt.
"""

import pickle
from collections.abc import Callable

import numpy as np

from libra.policies.prediction.predictor import PredictorConfig, RestPredictor
from libra.policies.prediction.signals import SignalConfig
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
    """Predict the remaining-length bucket at each tool return with `RestPredictor`, leave-one-out.

    Returns the most probable bucket, and the buckets of the mean and the P90. `on_prompt` is a progress
    callback.
    """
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
