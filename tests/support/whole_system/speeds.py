"""How long the mocks take, in virtual seconds. A simulation that is compared with a run gets the same speeds."""

LAUNCH_S = 3.0
LOAD_S = 0.31
SLOW_LOAD_S = 15.0
SLEEP_S = 0.17
PUBLISH_S = 0.23
SAVE_S = 1.5
JUDGE_S = 0.9
SOLVE_S = 1.0
_UPDATE_S = 0.13
_TRAIN_TOKEN_S = 0.00371


def engine_step_s(replica_id):
    """Return the duration of any engine step. Replicas differ slightly, so that their events never tie."""
    return 0.05 + 0.000713 * replica_id


def train_s(num_tokens, *, updates):
    """Return the duration of a train step, or of a streamed part of it that does not update the weights."""
    return _TRAIN_TOKEN_S * num_tokens + _UPDATE_S * updates
