"""Environment variables: precedence, origins, whom they concern, and one line for each mistake."""

import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from executor.config import resolve_for_executor
from executor.tasks.environments.registry import find_environment
from libra.config.document import load_document
from libra.core.errors import UserError
from libra.core.presenting import shown_lines
from libra.job.planning import problem_of
from libra.job.sources import env_table as kinds
from libra.job.sources.env import apply_settings
from libra.job.sources.env_table import PLANNER, REFUSALS, ROUTER, VARIABLES
from tests.support import manual

CONFIGS = {
    "r2e_gym": manual.R2E_FIXED.config,
    "search_r1": manual.SEARCH_R1.config,
    "dapo_math": manual.DAPO_MATH.config,
}


def loaded(*sets, file=CONFIGS["dapo_math"], program="executor", **variables):
    """The experiment, and what is said of it."""
    document = load_document(manual.ROOT / file)
    notes = apply_settings(document, sets, program, variables)
    return resolve_for_executor(document), shown_lines(notes)


def shown(*sets, **options):
    return {key: (value, origin) for key, value, origin in loaded(*sets, **options)[0].origins()}


def test_a_variable_beats_the_file_and_set_beats_both():
    variables = {"TOTAL_STEPS": "7", "N_SAMPLES": "2", "TRAIN_BATCH_SIZE": " "}
    values = shown("n_samples=4", **variables)
    assert values["total_steps"] == (7, "$TOTAL_STEPS")
    assert values["n_samples"] == (4, "--set n_samples")
    assert "cluster_24gpu.yaml:" in values["batch_size"][1]
    assert loaded("n_samples=4", **variables)[1] == [
        "note: set by the environment: TOTAL_STEPS",
        "note: exported, but overridden or not read here: N_SAMPLES",
    ]
    assert loaded(HOME="/root", RANK="0")[1] == []


def test_set_beats_a_variable_in_all_its_keys():
    key = "heterogeneous_rollout.max_model_len"
    values = shown(f"{key}=8192", MAX_MODEL_LEN="4096")
    assert values["executor.trainer.max_seq_length_tokens"] == (8192, f"--set {key}")


EXAMPLES = {
    kinds.SWITCH: "1", kinds.WHOLE: "4", kinds.POSITIVE: "4", kinds.NUMBER: "25", kinds.FRACTION: "0.5",
    kinds.PATH: "x", kinds.URL: "http://a", kinds.URLS: "http://a,http://b", kinds.TP_LIST: "2:2",
    kinds.INSTANCES: "2:2", kinds.FIRST_PORT: "9000", "MODEL_ARCH_CONFIG": "Qwen3-8B", "HARDWARE_CONFIG": "H100",
    "SCHEDULER_TYPE": "la_mlfq", "TRAIN_EP_SIZE": "1", "EXPERT_TENSOR_PARALLEL_SIZE": "1", "LIBRA_CPU_SCALE": "2",
    "TRAIN_BATCH_SIZE": "16",
}  # fmt: skip


@pytest.mark.parametrize("row", VARIABLES.values(), ids=list(VARIABLES))
def test_each_row_sets_keys_that_exist(row):
    text = EXAMPLES.get(row.name) or EXAMPLES.get(row.kind) or row.kind.wanted.split()[-1]
    beside = {"MODEL_ARCH_CONFIG": "Qwen3-4B", "R2E_DATA_PATH": "x", "SEARXNG_URL": "http://b"}
    beside |= {"R2E_BACKEND": "apptainer"}
    beside |= {"TRAIN_GPUS": "16", "GRP_INITIAL_ROLLOUT_TP_LIST": "4:2:2"}
    resolved, notes = loaded(file=CONFIGS[row.workload or "dapo_math"], **(beside | {row.name: text}))
    find_environment(resolved.experiment.workload.environment, resolved.document)
    assert set(row.keys.split()) <= {key for key, _, origin in resolved.origins() if origin == row.origin}
    assert row.name in notes[0]
    assert not any(fnmatchcase(row.name, name) for refusal in REFUSALS for name in refusal.names.split())


def test_each_block_of_the_manual_is_accepted(tmp_path):
    for block in manual.blocks():
        assert block.exports.keys() <= VARIABLES.keys()
        loaded(**(block.exports | {"MODEL_PATH": ""}))
    for block in manual.blocks(language="yaml"):
        base = manual.ROOT / "experiments/base/qwen3_14b_a800_48gpu.yaml"
        (tmp_path / "own.yaml").write_text(f"base_config: {base}\ncost: {{profile: libra}}\n{block.text}")
        assert loaded(file=tmp_path / "own.yaml")[0].policies["routing"].entry.kind == "cmlfq"


@pytest.mark.parametrize("text", ["2:4:2", "2,4,2", "2; 4; 2"])
def test_a_tp_list_keeps_its_order(text):
    assert loaded(GRP_INITIAL_ROLLOUT_TP_LIST=text)[0].experiment.heterogeneous_rollout.tp_list() == [2, 4, 2]


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("TOTAL_STEPS", "4.5", "must be a whole number from 1, not '4.5'"),
        ("TOTAL_STEPS", "1\n2", "must be a whole number"),
        ("GRP_ENABLED", "maybe", "must be 0 or 1"),
        ("GRP_BATCH_COLLECTION_TIMEOUT_S", "inf", "must be a number"),
        ("MEGATRON_OPTIMIZER_OFFLOAD_FRACTION", "2", "from 0 to 1"),
        ("GRP_MIN_GAIN_RATIO", "1", "min_gain_ratio must lie in"),
        ("TRAIN_BACKEND", "fsdp", "must be megatron_core"),
        ("SCHEDULER_TYPE", "clmfq", "cmlfq"),
        ("VLLM_ENDPOINTS", "me:secret@host", "with commas$"),
        ("MODEL_PATH", "/path/to/Qwen3-14B", "/path/to/Qwen3-14B"),
        ("GRP_INITIAL_ROLLOUT_TP_LIST", "4::2", "such as 4:2:2"),
        ("GRP_INITIAL_ROLLOUT_TP_LIST", "4:0", "such as 4:2:2"),
        ("GRP_INITIAL_ROLLOUT_TP_LIST", "3:2", "TP 3 does not divide a node of 8"),
        ("GRP_INITIAL_ROLLOUT_TP_LIST", "8:8:4:2", "22 GPUs do not fit on 3 nodes of 8 beside 4 that train"),
        ("GRP_FORCE_ROLLOUT_TP_LIST", "16", "TP 16 does not divide"),
        ("GRP_FORCE_ROLLOUT_TP_LIST", "8:8:8:2", "26 GPUs do not fit"),
        ("GRP_INTERVALL", "1", "the nearest is GRP_INTERVAL "),
        ("CMLFQ_TREEPATH", "x", "the nearest is CMLFQ_TREE_PATH"),
        ("GRP_GRADIENT_SERVER_AUTHKEY", "secret", "not supported, unset it: Libra starts joiners"),
        ("DAPO_MATH_SPLIT", "all", "DAPO_MATH_PATH names"),
    ],
)
def test_a_mistake_is_one_line_that_names_the_variable(name, text, said):
    with pytest.raises(UserError, match=rf"^\${name}: .*{said}") as refused:
        loaded(**{name: text})
    assert "\n" not in str(refused.value)
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("name", ["MEGATRON_PATH", "ROLLOUT_WEIGHTS", "R2E_MAX_TURN", "CONFIG_PATH"])
def test_a_name_that_may_be_another_programs_is_a_warning(name):
    (line,) = loaded(**{name: "x"})[1]
    assert line.startswith(f"warning: ${name}: ")


def test_variables_of_another_workload_or_program_change_nothing():
    plain = loaded()[0].tree()
    assert loaded(R2E_MAX_TURNS="many", R2E_EVAL_SEED="1", SEARXNG_URL="http://a")[0].tree() == plain
    simulated = load_document(manual.ROOT / "experiments/quickstart.yaml")
    before = simulated.copy().tree
    (note,) = apply_settings(
        simulated, [], "sim", {"LIBRA_CPU_SCALE": "2", "MAX_NEW_TOKENS": "8", "DAPO_MAX_TURNS": "3"}
    )
    assert "not read here" in note
    assert simulated.tree == before


def test_the_simulator_reads_a_training_jobs_variables_as_the_executor_does():
    variables = {"MAX_NEW_TOKENS": "8", "DAPO_MAX_TURNS": "3"}
    assert loaded(program="sim", **variables)[0].tree() == loaded(**variables)[0].tree() != loaded()[0].tree()


@pytest.mark.parametrize("router", ["length_aware", "la_mlfq", "load_balance"])
def test_another_router_keeps_the_settings_that_it_has(router):
    for values in (
        shown(SCHEDULER_TYPE=router),
        shown(f"{ROUTER}.scheduler_type={router}", CMLFQ_REBUILD_INTERVAL="3"),
    ):
        assert (values[f"{ROUTER}.scheduler_type"][0], values[f"{ROUTER}.max_queue_length"][0]) == (
            router,
            128,
        )


def test_what_a_variable_implies_gives_way_to_what_somebody_says():
    file, enabled = "experiments/quickstart.yaml", f"{PLANNER}.enabled"
    assert shown(file=file, GRP_FORCE_TRAIN_GPUS="8")[enabled] == (True, "$GRP_FORCE_TRAIN_GPUS")
    assert shown(file=file, GRP_FORCE_TRAIN_GPUS="8", GRP_ENABLED="0")[enabled] == (False, "$GRP_ENABLED")
    assert shown(file=file, GRP_FORCE_RUNTIME_RECONFIGURE="0")[enabled] == (False, "default")


def test_a_relative_path_is_from_the_current_folder():
    resolved, _ = loaded(DAPO_MATH_PATH="data/train.parquet")
    found = find_environment(resolved.experiment.workload.environment, resolved.document)
    assert Path(found.config.data_path) == Path("data/train.parquet")


def test_a_rehearsal_divides_all_sizes_and_shows_it():
    values = shown("executor.trainer.dtype=bfloat16", **manual.R2E_SWAP.block.exports, LIBRA_CPU_SCALE="4")
    assert values["train_gpus"] == (2, "$TRAIN_GPUS / $LIBRA_CPU_SCALE")
    assert values["hardware_config"] == ("CPU", "$LIBRA_CPU_SCALE")
    assert values["executor.trainer.dtype"][0] == "bfloat16"
    assert (values["cluster.num_nodes"][0], values["cluster.gpus_per_node"][0]) == (3, 2)
    assert values["heterogeneous_rollout.instances"][0] == [{"tp": 1, "count": 1}, {"tp": 1, "count": 2}]
    assert (values[f"{PLANNER}.force_rollout_tp_list"][0], values[f"{PLANNER}.allowed_rollout_tp"][0]) == (
        [1, 1],
        [1],
    )
    assert [bucket["tp"] for bucket in values[f"{ROUTER}.cmlfq_buckets"][0]] == [[1], [1, 2]]
    assert values[f"{ROUTER}.cmlfq_buckets_follow_plan"] == (True, "$LIBRA_CPU_SCALE")
    by_default = shown(SCHEDULER_TYPE="la_mlfq", LIBRA_CPU_SCALE="2")[f"{ROUTER}.la_mlfq_buckets"][0]
    assert [bucket["tp"] for bucket in by_default] == [[1], [2, 4]]


def test_a_pool_that_is_not_heterogeneous_has_one_degree_in_plans_too():
    off = "heterogeneous_rollout.enabled=false"
    with pytest.raises(UserError, match="enabled is false, and instances differ in tp"):
        loaded(off, GRP_INITIAL_ROLLOUT_TP_LIST="4:2:2")
    resolved, _ = loaded(off, GRP_INITIAL_ROLLOUT_TP_LIST="2:2", SCHEDULER_TYPE="load_balance")
    assert problem_of(resolved).constraints.mixes == ((2,), (4,))


def test_the_swap_switch_chooses_the_strategy_and_lending_needs_its_switches():
    assert (
        loaded(GRP_CLUSTER_SWAP_ENABLED="1")[0]
        .experiment.global_resource_planner.transition()
        .runtime_rollout_reconfigure_strategy
        == "cluster_swap"
    )
    with pytest.raises(UserError, match="runtime_training_pool_plan_only off"):
        loaded(f"{PLANNER}.elastic_hybrid_planning_enabled=true", GRP_TRAINING_POOL_PLAN_ONLY="1")


def test_the_environment_of_tests_is_clean():
    assert apply_settings(load_document(manual.ROOT / CONFIGS["dapo_math"]), [], "executor") == []


def test_it_is_so_whatever_was_exported(monkeypatch):
    monkeypatch.setenv("GRP_NONSENSE", "1")
    test = f"{__file__}::test_the_environment_of_tests_is_clean"
    subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:nbmake", test],
        cwd=manual.ROOT,
        check=True,
        capture_output=True,
    )
