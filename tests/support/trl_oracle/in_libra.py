"""Trains each case of `job.json` from the job that `executor.train` writes: `python -m ... FOLDER BACKEND`."""

import asyncio
import json
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist

import executor
from executor.backend.group_rewards import GroupScoring, group_input_of
from executor.backend.outages import Outages
from executor.backend.trainer import _samples_of
from executor.backend.trials import Trials
from executor.config import resolve_for_executor
from executor.startup.plan import make_plan
from executor.tasks.episodes import Episode, Turn, TurnTokens
from executor.tasks.outcomes import Report
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.rewards.groups import Schedule
from executor.trainer.batch import Softmax, TrainBatch, plan_of
from executor.trainer.fsdp.loading import local
from executor.trainer.spec import TrainerSpec
from libra.config.document import load_document

ROOT, BACKEND = Path(sys.argv[1]), sys.argv[2]
JOB = json.loads((ROOT / "job.json").read_text())
TOKENS = ChatTokens.load(ROOT / "model")


def planned(name, case):
    rewards = [
        f"{Path(__file__).with_name('rewards.py')}:{each}" for each in ("shortest_first", "even_tokens")
    ]
    own = {"trainer.fsdp": BACKEND == "fsdp", "heterogeneous_rollout.max_model_len": 128}
    with mock.patch("executor.api.train._run"):
        run = executor.train(
            ROOT / "model",
            case["rows"],
            rewards,
            args=case["settings"],
            out=ROOT / f"{name}-{BACKEND}",
            set=own,
        )
    return make_plan(resolve_for_executor(load_document(run.job)))


async def played(plan, step):
    experiment, tasks = plan.resolved.experiment, plan.environment.tasks
    size, episodes = experiment.n_samples, []
    for number, token_ids in enumerate(JOB["completions"][step], step * experiment.batch_size):
        episode = Episode(number, number // size, number % size, tasks[number // size])
        state = plan.environment.reset(episode.task, None)
        episode.extend_prompt(TOKENS.first_prompt(state.first_prompt))
        episode.extend_generated(TurnTokens(token_ids, [np.nan] * len(token_ids), [step] * len(token_ids)))
        reason = "stop" if token_ids[-1] in TOKENS.stop_token_ids else "length"
        episode.turns.append(Turn(episode.sequence, episode.turn_start, len(episode.tokens), reason))
        end = state.step(TOKENS.decode(token_ids), token_ids)
        own = end.own and await end.own.final_reward()
        episode.report = Report(group_input=group_input_of(episode, end, own, TOKENS))
        episodes.append(episode)
    state = Schedule.of(experiment, len(tasks)).state_at(step)
    for group in (episodes[start : start + size] for start in range(0, len(episodes), size)):
        reports = await GroupScoring(Trials(Outages(0)), state, lambda: True, False).score(
            [each.report for each in group]
        )
        for episode, report in zip(group, reports, strict=True):
            episode.settle(report, None)
    return episodes


async def trained(plan, place):
    from executor.trainer.loop.training import Trainer

    trainer = Trainer(TrainerSpec(plan.trainer, str(ROOT / "model"), 0, 0), place)
    found = {key: [] for key in ("prompts", "rewards", "advantages", "gradients", "rates")}
    update = trainer.optimizer.step

    def copied():
        return {name: each.clone() for name, each in trainer.gather_weights().items()}

    @torch.no_grad()
    def noting_update():
        """The gradient takes the weights' place for a moment, to get their names and layout."""
        weights = [local(each) for each in trainer._backend.weights]
        kept = [each.clone() for each in weights]
        torch._foreach_copy_(weights, trainer._backend.gradients)
        found["gradients"].append(copied())
        torch._foreach_copy_(weights, kept)
        found["rates"].append(trainer.optimizer.config.lr)
        return update()

    trainer.optimizer.step = noting_update
    for step in range(plan.resolved.experiment.total_steps):
        episodes = await played(plan, step)
        masks = map(plan.config.overlong.masked_sequences, episodes)
        samples = tuple(_samples_of(e, e.reward, mask)[0] for e, mask in zip(episodes, masks, strict=True))
        batch = TrainBatch(samples, Softmax(plan.config.sampling.temperature))
        planned_step = plan_of(batch, plan.trainer)
        ids = [each.trajectory_id - episodes[0].trajectory_id for each in planned_step.samples]
        found["prompts"].append([each.tokens[: each.turn_start] for each in episodes])
        found["rewards"].append([each.reward for each in episodes])
        found["advantages"].append(dict(zip(ids, planned_step.advantages.tolist(), strict=True)))
        trainer.step(batch, step + 1)
    await plan.environment.close()
    return found | {"weights": copied()}


if BACKEND == "fsdp":
    from executor.trainer.fsdp.backend import init_ranks
else:
    from executor.trainer.mcore import megatron_cpu

    megatron_cpu.install()
    from executor.trainer.mcore.model import init_ranks

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
place = None
for name, case in JOB["cases"].items():
    plan = planned(name, case)
    place = place or init_ranks(plan.trainer, 120.0)
    torch.save(asyncio.run(trained(plan, place)), ROOT / f"{name}-{BACKEND}.pt")
