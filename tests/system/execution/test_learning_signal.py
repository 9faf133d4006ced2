"""By default, a run goes on while any of its prompts or sources teach, and says early if none does."""

import itertools
import random

import pytest

import sim
from executor.config import resolve_for_executor
from executor.startup.plan import make_plan
from libra.core.errors import UserError
from tests.support import desk, fake_run, scripted
from tests.support.fake_server import FakeConfig
from tests.support.virtual_time import use_virtual_time

DESK = {"kind": f"{desk.__name__}:Desk"}
FILTERS = "policies.training.dynamic_sampling=true"


@pytest.fixture(autouse=True)
def virtual_time(monkeypatch):
    use_virtual_time(monkeypatch)


class Trainer(fake_run.FakeTrainer):
    """Finds a signal where the real trainer does: in a group whose rewards differ."""

    async def step(self, batch, version):
        rewards = {(each.group_id, each.reward) for each in batch.samples}
        self.signal = len(rewards) > len({group_id for group_id, _ in rewards})
        return await super().step(batch, version)


def train(folder, script, *sets):
    sizes = "batch_size=16", "max_concurrent_rollouts=16", "executor.checkpoint.interval_steps=0"
    return scripted.train(folder, DESK, script, *sizes, *scripted.RARE_POLLS, *sets, trainer=Trainer())


def number_of(prompt):
    return int(prompt.partition("?")[0].rpartition(" ")[2])


def test_a_run_goes_on_while_a_tenth_of_its_prompts_teach(tmp_path):
    rng = random.Random(0)

    def script(prompt, turn):
        return "right" if number_of(prompt) % 10 else rng.choice(["right", "wrong"])

    run = train(tmp_path, script, "total_steps=60")
    signals = "".join("01"[row["figures"]["num_zero_variance_groups"] < 8] for row in run.steps)
    assert (run.outcome.error, len(run.steps), "00000" in signals) == (None, 60, True)


@pytest.mark.parametrize(("sets", "last_step"), [((), 64), ((FILTERS,), 1)], ids=["trained", "filtered"])
def test_a_solved_task_ends_after_500_groups_and_a_warning_long_before(tmp_path, capsys, sets, last_step):
    first = itertools.chain(["right", "wrong"] * 8, itertools.repeat("right"))
    run = train(tmp_path, lambda prompt, turn: next(first), "total_steps=100", *sets)
    assert run.outcome.error is None
    assert run.outcome.notes[0].startswith(f"the task is solved after {last_step} steps")
    assert "within each of the last 50" in run.outcome.notes[0]
    warning = next(line for line in capsys.readouterr().err.splitlines() if "will end early" in line)
    assert "104 groups" in warning or "100 groups" in warning


@pytest.mark.parametrize("sets", [(), (FILTERS, "policies.training.max_filtered_groups=40")])
def test_a_constant_reward_is_named_within_five_steps(tmp_path, capsys, sets):
    train(tmp_path, lambda prompt, turn: "wrong", "total_steps=5", *sets)
    assert capsys.readouterr().err.count("the environment's reward has given every episode 0") == 1


@pytest.mark.parametrize("shares", ["kept", "drawn"])
def test_a_solved_source_gives_up_its_share_and_ends_no_mix(tmp_path, capsys, shares):
    fake_run.write_model(tmp_path / "model")
    sets = "total_steps=60", "batch_size=8", "n_samples=2", "max_head_offpolicyness=0", FILTERS
    job = fake_run.document(tmp_path, *sets, "executor.checkpoint.interval_steps=0", *scripted.RARE_POLLS)
    sources = {
        name: {"workload": {"kind": "environment", "environment": DESK | {"subject": name}}}
        for name in ("easy", "hard")
    }
    job.tree["workload"], coins = {"kind": "mix", "sources": sources, "shares": shares}, {}

    def script(prompt, turn):
        return (
            "right"
            if "easy" in prompt
            else next(coins.setdefault(prompt, itertools.cycle(["right", "wrong"])))
        )

    plan, servers = make_plan(resolve_for_executor(job)), scripted.speaking(script)
    run = fake_run.run_fake(
        tmp_path, given=plan, fake=FakeConfig(max_model_len=64), on_servers=servers, limit_s=300
    )
    assert (run.outcome.error, len(run.steps)) == (None, 60)
    assert capsys.readouterr().err.count("the source easy yielded no usable group in 2") == 1


def simulate_mix(folder, **rewards):
    """Simulate a mix of tables, in each of which a function gives the two rewards of a group by its number."""
    for name, rewards_of in rewards.items():
        rows = [f"{group},10,10,{reward}" for group in range(3000) for reward in rewards_of(group)]
        (folder / f"{name}.csv").write_text("\n".join(["group_id,prompt_tokens,output_tokens,reward", *rows]))
    sources = {
        name: {"workload": {"kind": "turns", "path": str(folder / f"{name}.csv"), "order": "file"}}
        for name in rewards
    }
    sizes = {"total_steps": 60, "batch_size": 16, "n_samples": 2, "cluster.num_nodes": 1}
    models = {"hardware_config": "H100", "model_arch_config": "Qwen3-1.7B"}
    job = {"workload": {"kind": "mix", "sources": sources}, "policies.training.dynamic_sampling": True}
    return sim.run(job | sizes | models)


def test_a_simulated_source_gives_up_its_share_and_returns_when_it_teaches_again(tmp_path):
    result = simulate_mix(tmp_path, easy=lambda group: (1, int(group < 215)), hard=lambda group: (0, 1))
    assert any("the source easy yielded no usable group" in each for each in result.warnings)
    trained = result.trajectories.query("place == 'trained'")
    is_easy = (trained["data_source"] == "easy").groupby(trained["train_step"]).mean()
    assert (len(is_easy), is_easy[:20].max()) == (60, 0)
    assert 0.4 < is_easy[-10:].mean() < 0.7


def test_a_simulated_mix_ends_only_once_every_source_is_solved(tmp_path):
    with pytest.raises(
        UserError, match=r"dropped 5\d\d groups of the source a and [5-7]\d\d groups of the source b"
    ):
        simulate_mix(tmp_path, a=lambda group: (1, 1), b=lambda group: (1, int(group > 9)))
