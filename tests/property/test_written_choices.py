"""A job means one thing: writing down what Libra chose changes nothing, and every command sees the same job."""

import json
from argparse import Namespace
from pathlib import Path

import pytest
import yaml
from hypothesis import Phase, assume, given, settings
from hypothesis import strategies as st

import sim.cli.planning as plan_command
from executor.cli.loading import load_with_notes
from libra.config.document import load_document, mapping_document
from libra.config.reading.tree import dotted, leaves
from libra.core.errors import UserError
from libra.job.choices import recorded_choices
from libra.job.loading.aliases import ALIASES
from libra.job.resolve import resolve
from libra.job.resolved import to_plain
from sim.backend.config import SimConfig
from sim.cli.main import main
from sim.searches.space import Space
from sim.sweeps.grid import expand
from tests.support.examples import examples

UNSHRUNK = (Phase.explicit, Phase.generate)
TABLE = str(Path(__file__).resolve().parents[2] / "examples/tutorial/rollouts.csv")
TASKS = [
    {"kind": "r2e_gym"},
    {"kind": "search_r1"},
    {"kind": "code_agent"},
    {"kind": "agent", "command": "true"},
    {"kind": "arithmetic"},
    {"kind": "dapo_math"},
    {"kind": "gsm8k"},
    {"kind": "lookup"},
    {"kind": "mine.py:Task", "max_turns": 12},
]
LENGTHS = [TABLE, *({"kind": "preset", "preset": name} for name in ("polytrace_math", "terminal_agent"))]
MODELS = ["Qwen/Qwen3-1.7B", "Qwen/Qwen3-8B", "Qwen/Qwen2.5-7B", "Qwen/Qwen3.5-4B"]

SIMULATED = st.fixed_dictionaries(
    {"workload": st.sampled_from(LENGTHS), "model_arch_config": st.sampled_from(MODELS)}
)
REAL = st.fixed_dictionaries(
    {
        "workload.kind": st.just("environment"),
        "workload.environment": st.sampled_from(TASKS),
        "executor.model_path": st.sampled_from(MODELS),
    },
    optional={
        "workload.simulated": st.sampled_from(LENGTHS),
        "executor.sampling.max_new_tokens": st.sampled_from([256, 4096]),
    },
)
SETTINGS = st.fixed_dictionaries(
    {
        "hardware_config": st.sampled_from(["H100", "L40S"]),
        "cluster.gpus_per_node": st.sampled_from([2, 4, 8]),
    },
    optional={
        "batch_size": st.sampled_from([32, 128]),
        "sync_interval": st.just(2),
        "max_batches_ahead": st.sampled_from([1, 1.5]),
        "colocate": st.just(False),
        "heterogeneous_rollout.scheduling.scheduler_type": st.sampled_from(["round_robin", "cmlfq"]),
    },
)


def joined(kinds):
    return st.tuples(kinds, SETTINGS).map(lambda pair: pair[0] | pair[1])


def resolved(job):
    try:
        return resolve(mapping_document(job), {"sim": SimConfig})
    except UserError as error:
        assume("no placement fits" not in str(error))
        assume("sync_interval: 2, but colocated" not in str(error))  # Only colocation fits.
        raise


def meaning(job):
    """Return all that a simulation and a real run read, but for the name, which follows the file's."""
    tree = job.tree() | {"executor": to_plain(job.executor)}
    return {key: value for key, value in tree.items() if key not in ("name", "sim", "slurm")}


def at(tree, key):
    for name in key.split("."):
        tree = tree[name]
    return tree


@settings(max_examples=examples(300, in_ci=12), phases=UNSHRUNK)
@given(joined(SIMULATED | REAL), st.randoms(use_true_random=False))
def test_writing_down_any_of_libras_choices_leaves_the_job_unchanged(job, random):
    first = resolved(job)
    values = meaning(first)
    chosen = [key for key in recorded_choices(first.document) if key != "name"]
    blocks = ("trainer", "cost", "heterogeneous_rollout")
    defaults = [dotted(path) for path, _ in leaves({name: values[name] for name in blocks})]
    assert {"train_gpus", "heterogeneous_rollout.instances", "max_concurrent_rollouts"} <= set(chosen)

    for _ in range(3):
        keys = [key for key in chosen if random.random() < 0.5] + random.sample(defaults, 20)
        written = {key: at(values, key) for key in keys if key not in job and key not in ALIASES}
        again = meaning(resolved(job | json.loads(json.dumps(written))))
        assert dict(leaves(again)) == dict(leaves(values)), written


@settings(max_examples=examples(60, in_ci=3), phases=UNSHRUNK)
@given(joined(REAL))
def test_every_command_sees_the_same_job(tmp_path_factory, job):
    expected = meaning(resolved(job))
    path = tmp_path_factory.mktemp("job") / "job.yaml"
    path.write_text(yaml.safe_dump(job))
    checked = Namespace(experiment=path, launcher=None, sets=[], out=path.with_name("run"))
    found = {
        "sweep": expand(load_document(path)).cells[0].resolve(),
        "search": Space(load_document(path)).given,
        "executor check": load_with_notes(checked)[0],
        "run": _seen_by("run", path),
        "plan": _seen_by("plan", path),
    }
    for command, seen in found.items():
        assert meaning(seen) == expected, command


class Seen(BaseException):
    """Ends a command as soon as it has its job."""


def _seen_by(command, path):
    def stop(*arguments, **options):
        raise Seen(resolve(*arguments, **options))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sim.cli.loading.resolve", stop)
        patch.setattr(plan_command, "resolve", stop)
        with pytest.raises(Seen) as stopped:
            main([command, str(path)])
    return stopped.value.args[0]
