"""Who owns which randomness: a group has one problem, and evaluation has streams of its own."""

import json
import shutil
from pathlib import Path

import pytest

from executor.backend.environment import RealEnvironment
from executor.backend.source import TaskOrder, TaskSource
from executor.startup.plan import make_plan
from executor.storage.checkpoints import Progress
from executor.storage.run_folder import stored_config
from executor.tasks.episodes import EpisodeStore
from libra.config.document import apply_sets, load_document
from libra.config.executor.block import SamplingConfig
from libra.core.actions import FetchPrompts, RequeueGroup
from libra.core.errors import UserError
from libra.job.resolve import REAL_RUN, resolve
from libra.record.learning import read_curve
from tests.support.fake_run import FakeTrainer, plan_with, run_fake, tokens_of
from tests.support.levels import evaluated_prompts, trained_prompts
from tests.support.stored import unpack, versions_with

EVERY_STEP = "executor.evaluation.interval_steps=1"


def play(folder, *sets, trainer=None, out="run", **settings):
    plan = plan_with(folder, {"kind": "tests.support.levels:Levels", **settings}, *sets)
    return run_fake(folder, given=plan, trainer=trainer, out=out)


def evaluations(run):
    return read_curve(run.root / "eval.jsonl")


@pytest.mark.parametrize(
    ("is_async", "sets"),
    [(False, ()), (True, ()), (True, ("start_ahead={enabled: true, max_environments: 24}",))],
)
def test_a_group_has_one_problem_and_every_epoch_has_new_ones(tmp_path, capsys, is_async, sets):
    run = play(tmp_path, "total_steps=10", *sets, is_async=is_async)
    groups = trained_prompts(run).values()
    assert [(len(each), len(set(each))) for each in groups] == [(4, 1)] * 20
    assert len({each[0] for each in groups}) == 20 > len(run.plan.environment.tasks)
    assert "different first prompts" not in capsys.readouterr().err


def test_a_resumed_group_keeps_its_problem(tmp_path):
    whole = trained_prompts(play(tmp_path, "total_steps=6", out="whole"))
    play(tmp_path, trainer=FakeTrainer(fail_at=2))
    resumed = trained_prompts(play(tmp_path))
    assert len(resumed) == 4
    assert resumed == {number: whole[number] for number in resumed}


def test_a_requeued_group_keeps_its_problem(tmp_path):
    plan = plan_with(tmp_path, {"kind": "tests.support.levels:Levels"})
    store, progress = EpisodeStore(SamplingConfig(), max_model_len=64, seed=0, stop_token_ids=()), Progress()
    events, tasks = [], plan.environment.tasks
    port = RealEnvironment(
        plan.environment,
        tokens_of(tmp_path),
        store,
        progress,
        events.append,
        None,
        seed=0,
        tool_timeout_s=1,
    )
    source = TaskSource(tasks, TaskOrder(len(tasks), 0), 4, store, progress, events.append, port.open)
    source.fetch(1, FetchPrompts(4, "the backlog is empty"))
    source.requeue(2, RequeueGroup(0, "it is too long"))
    assert len(store.group(0)) == 8
    assert len({tuple(episode.tokens) for episode in store.group(0)}) == 1


def test_evaluation_has_its_own_problems_and_seeds_at_every_step(tmp_path, monkeypatch):
    seeds, prompt_of = {0.0: [], 1.0: []}, EpisodeStore.prompt_of

    def noting(store, trajectory_id):
        prompt = prompt_of(store, trajectory_id)
        seeds[prompt.temperature].append(prompt.seed)
        return prompt

    monkeypatch.setattr(EpisodeStore, "prompt_of", noting)
    run = play(tmp_path, EVERY_STEP, "executor.evaluation.n_samples=2", "max_head_offpolicyness=0")
    shown = evaluated_prompts(run)
    assert [task for task, _ in shown] == list(range(16)), "one problem for each task, at all steps"
    assert not {prompt for _, prompt in shown} & {prompt for _, prompt in run.plan.environment.played}
    assert [row["num_overlapping"] for row in evaluations(run)] == [0] * 4
    assert (len(seeds[0.0]), len(set(seeds[0.0]))) == (4 * 32, 32)
    assert not set(seeds[0.0]) & set(seeds[1.0])
    other = play(tmp_path, "executor.evaluation.seed=1", "total_steps=1", out="other")
    assert not {prompt for _, prompt in shown} & {prompt for _, prompt in evaluated_prompts(other)}


def test_overlap_counts_the_prompts_that_were_trained_on_in_any_attempt(tmp_path, capsys):
    runs = [
        play(tmp_path, EVERY_STEP, "max_head_offpolicyness=0", f"total_steps={steps}", num_levels=12)
        for steps in (2, 4)
    ]
    trained = trained_prompts(runs[0]) | trained_prompts(runs[1])
    expected = []
    for version in range(5):
        seen = {trained[str(number)][0] for step in runs[1].steps[:version] for number in step["prompts"]}
        expected.append(sum(prompt in seen for _, prompt in evaluated_prompts(runs[1])))
    assert [row["num_overlapping"] for row in evaluations(runs[1])] == expected
    assert 0 == expected[0] < expected[2] < expected[4] < 16
    assert f"({expected[4]} were trained on)" in capsys.readouterr().err


def test_problems_that_do_not_come_from_rng_are_noticed(tmp_path, capsys, caplog):
    run = play(tmp_path, EVERY_STEP, ignores_rng=True)
    assert [step["num_mixed_groups"] for step in run.steps] == [2, 2, 2]
    assert capsys.readouterr().err.count("the samples of 2 groups got different first prompts") == 1
    assert caplog.text.count("showed different first prompts") == 1


def test_max_tasks_draws_from_the_whole_file(tmp_path):
    (tmp_path / "reward.py").write_text("def score(answer):\n    return float(answer)\n")
    rows = [{"prompt": f"q{n}", "answer": int(n < 40)} for n in range(80)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    environment = {"kind": "dataset", "data_path": "rows.jsonl", "reward_function": "reward.py:score"}

    def plan(count, seed=0):
        block = f"{{data_path: {tmp_path}/rows.jsonl, max_tasks: {count}, seed: {seed}}}"
        return plan_with(tmp_path, environment, "total_steps=1", f"executor.evaluation={block}")

    def drawn(*how):
        return {task.text for task in plan(*how).splits.held_out.tasks}

    run = run_fake(tmp_path, given=plan(40))
    assert 0.3 < evaluations(run)[-1]["reward_mean"] < 0.7
    assert any(line.endswith("a random sample of 80") for line in run.said)
    assert drawn(20) < {task.text for task in run.plan.splits.held_out.tasks} != drawn(40, 1)


@pytest.fixture(params=versions_with("resumable"))
def resume(request, tmp_path):
    """Resumes a run that the code of another version wrote."""
    unpack(request.param, "resumable", tmp_path)

    def again(*sets):
        document = load_document(Path(tmp_path, "job.yaml"))
        apply_sets(document, sets)
        job = resolve(document, REAL_RUN, stored=stored_config(tmp_path / "interrupted"))
        return run_fake(tmp_path, given=make_plan(job), out="interrupted")

    return again


def test_a_stored_run_keeps_its_streams_and_tasks(tmp_path, resume):
    shown, file = json.loads((tmp_path / "shown.json").read_text()), tmp_path / "interrupted" / "run.json"
    version = json.loads(file.read_text())["schema_version"]
    run = resume()
    assert trained_prompts(run) == {str(number): shown["trained"][str(number)] for number in range(4, 8)}
    assert evaluated_prompts(run) == shown["evaluated"]
    assert [line for line in run.said if "changed" in line] == []
    again = resume("total_steps=5")
    assert evaluated_prompts(again) == shown["evaluated"]
    assert len({row["reward_mean"] for row in evaluations(again)}) == 1
    assert [(row["version"], row.get("curve", 0)) for row in evaluations(again)] == [
        (0, 0),
        (2, 0),
        (4, 0),
        (5, 0),
    ]
    assert json.loads(file.read_text())["schema_version"] == version


def test_changes_are_announced_at_the_first_resume_of_a_stored_run(resume):
    run = resume("total_steps=6", "executor.evaluation.max_tasks=6", "executor.limit_reward=-1")
    said = "\n".join(run.said)
    assert "schedule changed after step 2, from 4 to 6 steps" in said
    assert "executor.limit_reward changed after step 2, from 0.0 to -1.0" in said
    assert [(row["version"], row.get("curve", 0)) for row in evaluations(run)][1:3] == [(2, 0), (2, 1)]


def test_a_stored_run_is_checked_against_its_checkpoints_tokenizer(tmp_path, resume):
    shutil.copytree(tmp_path / "model", tmp_path / "interrupted/checkpoints/step-000002/trainer/model")
    (tmp_path / "model" / "chat_template.jinja").write_text("another")
    with pytest.raises(UserError, match=r"began with another chat_template\.jinja"):
        resume()
