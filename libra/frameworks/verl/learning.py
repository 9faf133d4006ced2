"""Parsing of a verl job's dataset, reward and algorithm settings, for Libra's executor."""

from typing import Any

from libra.frameworks.algorithm import Algorithm, coefficient, is_true
from libra.frameworks.job import learning_settings
from libra.frameworks.settings import Settings, holding
from libra.frameworks.verl.keys import ACTOR, ROLLOUT
from libra.frameworks.verl.versions import has_key, minor_of


def read_learning(settings: Settings) -> dict[str, Any]:
    keys = {"data": "data.train_files", "lr": f"{ACTOR}optim.lr", "temperature": f"{ROLLOUT}temperature"}
    prefix = next((p for p in ("", "reward.") if settings.peek(f"{p}custom_reward_function.path")), None)
    function = [settings.peek(f"{prefix}custom_reward_function.{part}") for part in ("path", "name")]
    reward = None if prefix is None else f"{function[0]}:{function[1] or 'compute_score'}"
    return learning_settings(settings, keys, lr=1e-6, reward_function=reward)


def read_objective(settings: Settings) -> Algorithm:
    estimator = settings.text("algorithm.adv_estimator", "gae")
    loss = settings.setting(f"{ACTOR}policy_loss.loss_mode") or settings.setting(f"{ACTOR}loss_mode")
    both = coefficient(settings, f"{ACTOR}clip_ratio", 0.2)
    keys = f"{ACTOR}clip_ratio_low", f"{ACTOR}clip_ratio_high"
    # From verl 0.4, each bound has its own default, and `clip_ratio` applies only to a null bound.
    low, high = (
        coefficient(settings, key, both if minor_of(settings) < 4 or key in settings else 0.2) for key in keys
    )
    has_kl, in_reward = settings.flag(f"{ACTOR}use_kl_loss"), "algorithm.use_kl_in_reward"
    has_penalty = settings.flag(in_reward) if has_key(settings, in_reward) else not has_kl
    omitted = {
        "the entropy bonus": coefficient(settings, f"{ACTOR}entropy_coeff", 0.001 * (minor_of(settings) < 4)),
        "the KL penalty in the reward": has_penalty
        and coefficient(settings, "algorithm.kl_ctrl.kl_coef", 0.001),
        "dual clipping": loss in ("", "vanilla") and minor_of(settings) >= 4,
        "the discount": "reinforce" in estimator and coefficient(settings, "algorithm.gamma", 1) != 1,
    }
    return Algorithm(
        estimator,
        loss or "vanilla",
        is_true(settings, "algorithm.norm_adv_by_std_in_grpo", True),
        (low, high),
        # The modes that sum over a trajectory's tokens differ from the token mean only in scale.
        settings.setting(f"{ACTOR}loss_agg_mode") != "seq-mean-token-mean" and loss != "gspo",
        coefficient(settings, f"{ACTOR}kl_loss_coef", 0.001) if has_kl else 0.0,
        holding(omitted),
    )
