"""Each batch that the trainer gets has the right tokens, rewards and groups, and keeps the staleness bound."""

from collections import defaultdict

from libra.core.ids import REQUEUE_ID_STEP
from tests.support.whole_system import tokens


def check_batch(scene, samples, version, earlier):
    """Check the batch of step `version`, and return the size of each group. earlier: those of the steps before."""
    job, groups = scene.job, defaultdict(list)
    for sample in samples:
        groups[sample.group_id].append(sample)
        _check_tokens(scene, sample, version)
        if not job.is_playback:
            _check_reward(scene, sample)
    least = min(job.get("policies.training.min_group_size", 2), job.get("n_samples"))
    for number, members in groups.items():
        scene.require(all(str(number) not in step for step in earlier), "a prompt is trained twice", number)
        scene.require(least <= len(members) <= job.get("n_samples"), "a group has a wrong size", len(members))
        if not job.is_playback:
            scene.require(len(set(map(prompt_of, members))) == 1, "a group mixes prompts")
            is_informative = len({script_of(job, each).reward for each in members}) > 1
            keeps_all = not job.get("policies.training.dynamic_sampling")
            scene.require(keeps_all or is_informative, "dynamic sampling keeps equal rewards")
    return {str(number): len(members) for number, members in groups.items()}


def check_outages(scene):
    """No trajectory is trained on that saw a tool's outage. One error alone cannot be told from a passing fault."""
    for books, met in scene.met_outage:
        trained = met & {each.trajectory_id for step in books.steps for each in step.samples}
        is_distinct = "tool_hangs" not in scene.job.episode_faults
        scene.require(not (trained and len(met) > 1 and is_distinct), "an outage is trained on", trained, met)


def prompt_of(sample):
    return int(tokens.Tokenizer().decode(sample.tokens[:8].tolist()).split(".")[1])


def script_of(job, sample):
    group = job.scripts[prompt_of(sample)]
    return group[sample.trajectory_id % REQUEUE_ID_STEP % len(group)]


def _check_tokens(scene, sample, version):
    job, context, versions = scene.job, scene.job.random_stream(sample.trajectory_id), set()
    is_masked = not sample.loss_mask.any()
    scene.require(not is_masked or job.get("executor.overlong"), "a sample is masked without a reason")
    scene.require(sample.trajectory_id >= 0, "a trajectory has a negative id, like an evaluation's")
    scene.require(not sample.is_fork, "a trajectory's only sample counts as a fork")
    columns = sample.tokens.tolist(), sample.loss_mask.tolist(), sample.rollout_logprobs.tolist()
    for token, is_trained, logprob in zip(*columns, strict=True):
        if tokens.is_word(token):
            versions.add(made_by := tokens.version_of(token))
            scene.require(token == tokens.word(made_by, context), "a token is trained in another context")
            scene.require(logprob == tokens.logprob(token), "a token has another's log-prob")
            scene.require(is_trained or is_masked, "a generated token is not trained")
        elif job.is_playback or not tokens.is_generated(token):
            scene.require(not is_trained, "a token of the environment is trained")
        context = tokens.digest([token], context)
    oldest = max(0, version - 1 - job.get("max_head_offpolicyness"))
    scene.require(
        all(oldest <= each < version for each in versions), "the staleness bound is broken", versions
    )
    may_mix = job.get("partial_rollout", True)
    scene.require(may_mix or len(versions) <= 1, "versions mix without partial_rollout", versions)
    scene.require(
        len(sample.tokens) <= job.get("heterogeneous_rollout.max_model_len"), "a sample is too long"
    )
    if job.get("workload.environment.reads_actions") and not job.is_playback:
        scene.require(";w" not in tokens.Tokenizer().decode(columns[0]), "text after an action is trained")


def _check_reward(scene, sample):
    earned, most = script_of(scene.job, sample).reward, scene.job.get("executor.overlong.penalty", 0)
    is_right = earned - most - 1e-9 <= sample.reward <= earned
    scene.require(is_right, "a sample has another reward than it earned", sample.reward, earned)
