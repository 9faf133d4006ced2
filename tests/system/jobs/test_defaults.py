"""A new user's experiments for Qwen3-32B on 64 H100: no default decides in silence, and every hint is simulated."""

import json
import re
from pathlib import Path

import pytest
import yaml

import sim
from libra.config.document import load_document
from libra.core.errors import UserError
from sim.cli.main import main
from sim.results.explaining.bottleneck import Bottleneck
from sim.results.sweep import SweepResult
from sim.sweeps.grid import expand
from tests.support.full_size import for_simulator
from tests.system.tiny import write_experiment

ROLLOUT = "heterogeneous_rollout"
MATH = {"kind": "preset", "preset": "dapo_math", "max_context_tokens": 8704}
NO_SPLIT = {
    "name": "job",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-32B",
    "cluster": {"num_nodes": 8, "gpus_per_node": 8},
    "batch_size": 256,
    "n_samples": 8,
    "total_steps": 4,
    "max_head_offpolicyness": 1,
    "cost": {"profile": "generic"},
    "workload": MATH,
}
SPLIT = NO_SPLIT | {"train_gpus": 32, ROLLOUT: {"instances": [{"tp": 4, "count": 8}], "max_model_len": 8704}}
COLOCATED = NO_SPLIT | {
    "colocate": True,
    "train_gpus": 64,
    "max_concurrent_rollouts": 2048,
    ROLLOUT: {"instances": [{"tp": 8, "count": 8}], "max_model_len": 8704},
    "cost": {"profile": "generic", "sync": {"mode": "direct"}},
}
REAL_JOB = {key: value for key, value in SPLIT.items() if key not in ("model_arch_config", "cost")} | {
    "max_concurrent_rollouts": 512,
    "workload": {"kind": "environment", "environment": {"kind": "dapo_math"}, "simulated": MATH},
    "executor": {"model_path": "Qwen/Qwen3-32B", "sampling": {"max_new_tokens": 1024}},
}
ONE_NODE = COLOCATED | {
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "train_gpus": 8,
    "batch_size": 64,
    "total_steps": 1,
    "max_head_offpolicyness": 0,
    "trainer": {
        "train_tp_size": 8,
        "recompute": "full",
        "optimizer": {"optimizer_cpu_offload": True, "use_precision_aware_optimizer": True},
    },
    ROLLOUT: {"instances": [{"tp": 8}], "max_model_len": 8704},
    "workload": {"kind": "preset", "preset": "dapo_math"},
}
OWN_TRACE = {
    "name": "serve",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-8B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "train_gpus": 0,
    "n_samples": 4,
    ROLLOUT: {"instances": [{"tp": 8}]},
    "workload": {"kind": "turns", "path": "slow_tool.csv"},
}
SLOW_TOOL = (
    "trajectory_id,turn,prompt_tokens,output_tokens,tool_latency_s\na,0,1000,100,1800\na,1,1300,100,0\n"
)


@pytest.fixture
def libra(tmp_path, monkeypatch, capsys):
    """Runs a verb on an experiment, where `a=b` is a setting, and returns all that it printed."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "slow_tool.csv").write_text(SLOW_TOOL)

    def command(verb, experiment, *words, status=0):
        (tmp_path / "job.yaml").write_text(yaml.safe_dump(experiment))
        options = [part for word in words for part in (["--set", word] if "=" in word else [word])]
        own = ["--out", "out", "--fresh", "--record", "summary"] if verb in ("run", "sweep") else []
        assert main([verb, "job.yaml", *own, *options]) == status
        return "".join(capsys.readouterr())

    return command


def metric(name):
    return json.loads(Path("out/summary.json").read_text())[name]


def test_colocation_hands_weights_over_in_memory_and_beats_the_split(libra):
    def step_s(*sets):
        libra("run", COLOCATED, "--no-hint", *sets)
        return metric("step_s")

    colocated_s = step_s()
    assert colocated_s == pytest.approx(60, rel=0.15)
    assert colocated_s == step_s(
        "cost.sync.storage_write_gib_per_s=1000", "cost.sync.storage_read_gib_per_s=1000"
    )
    assert colocated_s < step_s(
        "colocate=false", "train_gpus=32", f"{ROLLOUT}.instances=[{{tp: 8, count: 4}}]"
    )


def test_a_plan_names_a_concurrency_limit_that_binds_and_the_plan_without_it(libra):
    said = libra("plan", SPLIT, "batch_size=1024", "max_concurrent_rollouts=64", "--simulate", "0")
    found = re.search(r"max_concurrent_rollouts=64 .*=2048, .*allow, (32 train .*) would take (\S+)", said)
    lifted = libra("plan", SPLIT, "batch_size=1024", "max_concurrent_rollouts=2048", "--simulate", "0")
    assert re.search(rf"best +{re.escape(found[1])} +\w+ +{found[2]} ", lifted)
    assert "limits this plan" not in lifted


@pytest.mark.parametrize(
    "changes",
    [
        {"batch_size": 128, "workload": {"kind": "preset", "preset": "polytrace_math", "max_new_tokens": 64}},
        {"batch_size": 128, "workload.num_epochs": 60},
        {"train_gpus": 0, "workload.num_epochs": 30},
        {"train_gpus": 0, "workload": {"kind": "requests", "path": "burst.csv"}},
    ],
    ids=["preset", "table", "no trainer", "requests"],
)
def test_no_default_limit_slows_a_run(tmp_path, changes):
    (tmp_path / "burst.csv").write_text("t,prompt_tokens,output_tokens\n" + "0,50,5\n" * 300)
    file = write_experiment(tmp_path, {"max_concurrent_rollouts": None} | changes)
    lifted = {"max_concurrent_rollouts": 10**6, f"{ROLLOUT}.scheduling.max_queue_length": 10**6}
    default_s, lifted_s, limited_s = (
        sim.run(file, set=each, record="summary").summary["makespan_s"]
        for each in ({}, lifted, {"max_concurrent_rollouts": 64})
    )
    assert default_s == lifted_s < limited_s


def test_the_winner_of_a_search_names_its_sync_mode_and_is_not_behind_a_direct_split(libra):
    small = ("batch_size=64", "total_steps=3", "policies.admission.beyond_last_step=false")
    said = libra(
        "search",
        REAL_JOB,
        *small,
        "--candidates",
        "5",
        "--seeds",
        "1",
        "--jobs",
        "1",
        "--out",
        "found",
        "--no-choices",
    )
    assert re.search(r"winner: .*, direct sync\n", said)
    assert re.search(r"\n3 train steps take \S+ s and \S+ GPU-hours\n", said)
    assert for_simulator(Path("found/best.yaml").resolve()).experiment.cost.sync.mode == "direct"
    plain = (f"{ROLLOUT}.instances=[{{tp: 8, count: 4}}]", "executor.weight_sync.mode=direct", "seed=3")
    libra("run", REAL_JOB, *small, *plain, "--no-hint")
    (winner,) = json.loads(Path("found/search.json").read_text())["confirmation"]["winner_tokens_per_s"]
    assert winner >= metric("trained_tokens_per_s")


def test_the_hint_for_a_sync_through_the_disk_gives_the_time_that_it_states(libra):
    job = REAL_JOB | {"batch_size": 64, "cost": {"sync": {"mode": "disk"}}}
    said = libra("run", job)
    assert "the real job's limits (max_turn_tokens=1024," in said
    hint, after, before = re.search(r"try (\S+) \(simulated: (\S+) s instead of (\S+) s\)", said).groups()
    assert (hint, float(before)) == (
        "executor.weight_sync.mode=direct",
        pytest.approx(metric("makespan_s"), rel=0.005),
    )
    libra("run", job, hint, "--no-hint")
    assert metric("makespan_s") == pytest.approx(float(after), rel=0.005)


def test_a_hint_that_gains_nothing_is_not_printed(tmp_path, monkeypatch):
    useless = Bottleneck("sync", "Slow", {"cost.sync.storage_write_gib_per_s": 9.0})
    monkeypatch.setattr("sim.results.explaining.explanation.find_bottleneck", lambda *_: useless)
    found = sim.run(write_experiment(tmp_path), record="summary").bottleneck
    assert (found.settings, "storage" in str(found), "gains nothing" in str(found)) == ({}, False, True)


def test_a_long_run_is_compared_with_its_hint_by_estimates(tmp_path):
    changes = {"total_steps": 400, "cost.sync.mode": "disk"}
    found = sim.run(write_experiment(tmp_path, changes), record="summary").bottleneck
    assert re.search(r"try cost.sync.mode=direct \(simulated: .* instead of .*, estimated\)", str(found))


def test_a_run_prints_its_conclusion_first_and_all_metrics_on_request(libra):
    short, whole = libra("run", OWN_TRACE), libra("run", OWN_TRACE, "--metrics")
    opening = r"4 trajectories take 30 minutes and 4 GPU-hours\nsimulated times .*\nsetup: .*\njob: .*\n"
    assert re.match(opening, short)
    assert short.index("\nsimulated only: ") < short.index("\nmakespan_s ") < short.index("\nbottleneck: ")
    assert ("\nmakespan_s " in short, "\nnum_turns " in short, "\nnum_turns " in whole) == (True, False, True)


@pytest.mark.parametrize("verb", ["run", "sweep", "plan", "search"])
@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("executor.weight_sync.mod=direct", "executor.weight_sync.mod: unknown key; did you mean mode?"),
        ("executor.trainer.grpo.kl_coeff=0.1", "did you mean kl_coef?"),
        ("executor.wieght_sync.mode=direct", "did you mean weight_sync?"),
        ("executor.trainer.grpo.kl_coef='0.1'", "must be a number"),
        ("staleness=2", "did you mean max_head_offpolicyness?"),
        ("workload.max_new_tokens=100", "did you mean simulated.max_new_tokens?"),
    ],
)
def test_a_misspelt_key_is_refused(libra, verb, setting, expected):
    (line,) = libra(verb, REAL_JOB, setting, status=2).splitlines()
    assert expected in line


def test_cut_tool_calls_and_drawn_trajectories_are_counted(libra):
    trains = ("train_gpus=4", "batch_size=4", "n_samples=4", f"{ROLLOUT}.instances=[{{tp: 4}}]")
    cut = ("sim.tool_timeout_s=600", "--details")
    for said in (libra("run", OWN_TRACE, *cut), libra("plan", OWN_TRACE, *trains, *cut)):
        assert "3 trajectories are drawn from the 1 recorded ones" in said
        assert "1 tool calls, of up to 1800 s, are cut at sim.tool_timeout_s=600" in said
    said = libra("run", OWN_TRACE, "workload.repeat=1", "--details")
    assert ("are drawn" in said, "are cut" in said, metric("makespan_s") > 1800) == (False, False, True)


def test_a_trace_is_truncated_and_cycled(libra):
    assert "are cut at" not in libra("run", OWN_TRACE, "workload.max_context_tokens=800")
    assert metric("output_tokens") == 4
    libra("run", OWN_TRACE, "workload.num_epochs=10", "workload.max_new_tokens=150")
    assert (metric("num_finished"), metric("output_tokens")) == (40, 40 * 150)


@pytest.mark.parametrize(
    "experiment",
    [
        NO_SPLIT,
        NO_SPLIT | {ROLLOUT: {"instances": [{"tp": 8, "count": 8}]}},
        NO_SPLIT | {"train_gpus": 32},
        {key: value for key, value in ONE_NODE.items() if key not in ("colocate", "train_gpus", ROLLOUT)},
        NO_SPLIT
        | {
            "cluster": {"num_nodes": 4},
            "workload": {"kind": "environment", "environment": {"kind": "dapo_math"}},
        },
    ],
    ids=["nothing", "replicas", "trainer", "only colocation fits", "real job"],
)
def test_a_plan_needs_no_split_to_start_from(libra, experiment):
    said = libra("plan", experiment, "--json", "plan.json", "--write", "plan.yaml", "--simulate", "0")
    plan = json.loads(Path("plan.json").read_text())
    assert ("configured" in said, plan["configured"]) == (False, None)
    assert for_simulator(Path("plan.yaml").resolve()).experiment.train_gpus == plan["plan"]["train_gpus"] > 0


@pytest.mark.parametrize("fastest", ["colocated", "split"])
def test_a_plan_shows_the_best_split_beside_a_colocated_setup(libra, fastest):
    slow_handover = ["cost.sync.handover_fixed_s=1000"] * (fastest == "split")
    job = REAL_JOB | {"cluster": {"num_nodes": 1}, "colocate": True, "train_gpus": 8, "batch_size": 16}
    sets = (f"{ROLLOUT}.instances=[{{tp: 4, count: 2}}]", "executor.model_path=Qwen/Qwen3-8B", *slow_handover)
    libra("plan", job, *sets, "--json", "plan.json", "--write", "plan.yaml", "--simulate", "1")
    assert {"best split", "configured"} <= {
        each["name"] for each in json.loads(Path("plan.json").read_text())["options"]
    }
    written = for_simulator(Path("plan.yaml").resolve()).experiment
    assert (written.colocate, written.cost.sync.mode) == (fastest == "colocated", "direct")


def test_a_response_limit_truncates_what_max_model_len_would_drop(libra):
    said = libra("plan", ONE_NODE, "--simulate", "0")
    assert re.search(r"best split .*configured .*a run drops them.*workload.max_new_tokens", said, re.DOTALL)
    assert "truncate them with workload.max_new_tokens" in libra("run", ONE_NODE, "--no-hint")
    assert "too long" not in libra("run", ONE_NODE, "--no-hint", "workload.max_new_tokens=7400")
    assert metric("num_dropped") == 0


def test_no_other_model_is_planned_in_place_of_the_trained_one(libra, monkeypatch):
    def absent(*_, **__):
        raise OSError

    monkeypatch.setattr("huggingface_hub.hf_hub_download", absent)
    assert "model_arch_config" in libra("plan", REAL_JOB, "executor.model_path=someone/unknown", status=2)
    said = libra("plan", REAL_JOB, "executor.model_path=deepseek-ai/DeepSeek-V3", status=2)
    assert "DeepSeek-V3 at tp 4 needs" in said


def test_python_prices_the_trained_model_too():
    run = sim.run(REAL_JOB, set={"batch_size": 8, "total_steps": 1}, record="summary")
    assert run.manifest["config"]["model_arch_config"] == "Qwen3-32B"
    with pytest.raises(UserError, match="model_arch_config"):
        sim.run(REAL_JOB, set={"executor.model_path": "/no/such/model"})


def test_a_cut_down_gpu_is_not_faster(libra):
    sweep = {"seeds": 2, "axes": {"hardware_config": ["H100", "H800"]}}
    sets = ("model_arch_config=Qwen3-30B-A3B", f"{ROLLOUT}.instances=[{{tp: 8, count: 4}}]", "batch_size=64")
    libra("sweep", SPLIT | {"sweep": sweep}, *sets, "total_steps=2", "--jobs", "1", "--no-report")
    (row,) = SweepResult("out").differences("makespan_s")
    assert row.difference >= 0


def test_float32_trains_much_more_slowly(libra):
    def train_s(dtype):
        sets = (
            "model_arch_config=Qwen3-8B",
            "total_steps=1",
            "max_head_offpolicyness=0",
            f"trainer.dtype={dtype}",
        )
        libra("run", COLOCATED, *sets, "--no-hint")
        return metric("step_train_s")

    assert train_s("float32") > 1.5 * train_s("bfloat16")


def test_sizes_of_a_billion_get_one_line_with_the_limit(libra):
    for verb, job, key in (("run", OWN_TRACE, "n_samples"), ("plan", SPLIT, "batch_size")):
        (line,) = libra(verb, job, f"{key}={10**9}", status=2).splitlines()
        assert f"{key} must be at most" in line


def test_a_billion_still_stands_for_no_limit(libra):
    libra(
        "run", OWN_TRACE, f"max_concurrent_rollouts={10**9}", f"max_head_offpolicyness={10**9}", "--no-hint"
    )
    assert metric("makespan_s") > 0


@pytest.mark.parametrize("given", ["", "executor: {model_path: Qwen/Qwen3-32B}"])
def test_an_axis_over_the_trained_model_prices_each_model(tmp_path, given):
    axes = (
        "{model: {small: {executor.model_path: Qwen/Qwen3-4B}, large: {executor.model_path: Qwen/Qwen3-8B}}}"
    )
    job = yaml.safe_dump({key: value for key, value in REAL_JOB.items() if key != "executor"})
    (tmp_path / "a.yaml").write_text(f"{job}{given}\nsweep: {{seeds: 1, axes: {axes}}}\n")
    cells = expand(load_document(tmp_path / "a.yaml")).cells
    assert [cell.resolve().experiment.model_arch_config for cell in cells] == ["Qwen3-4B", "Qwen3-8B"]


def test_make_and_pip_users_sweep_the_same_quickstart(tmp_path, monkeypatch, capsys):
    def swept(name="quickstart", *options):
        assert main(["sweep", name, "--show-config", *options]) == 0
        return re.search(r"^name = '(\w+)'", capsys.readouterr().out, re.MULTILINE)[1]

    monkeypatch.chdir(tmp_path)
    assert (swept(), swept("quickstart_routers")) == ("quickstart_methods", "quickstart")
    assert "policy" in expand(load_document(Path("quickstart"))).axes
    (tmp_path / "sweep.json").write_text('{"name": "quickstart"}')
    assert swept("quickstart", "--out", ".") == "quickstart"
    assert main(["copy", "quickstart"]) == 0
    assert (swept(), swept("experiments/quickstart.yaml")) == ("quickstart_methods", "quickstart")
    for name in ("quickstart_methods", "quickstart"):
        copy = tmp_path / f"experiments/{name}.yaml"
        copy.write_text(copy.read_text().replace(f"name: {name}", f"name: my_{name}"))
        assert swept() == f"my_{name}"
