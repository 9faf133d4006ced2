"""A context that Libra chooses holds the data's longest prompt and its answer, or the job is refused.

The oracle is the prompt that the real environment and chat template render.
"""

import csv
import itertools
import json
import random
import re
from collections import Counter

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from executor.startup.checks.preview import check_prompts
from executor.startup.plan import make_plan
from executor.tasks.environments.registry import find_environment
from executor.tasks.prompts.chat import ChatTokens
from libra.config.document import mapping_document
from libra.core.errors import UserError
from libra.job import derive
from libra.job.resolve import REAL_RUN, resolve
from libra.workloads import prompt_lengths
from libra.workloads.formats.tokens import TokenCounter
from tests.support import bpe_run, fake_run, scripted
from tests.support.fake_server import FakeConfig

CONTEXT = "heterogeneous_rollout.max_model_len"
MODEL_TOKENS, ANSWER_TOKENS, USUAL = 32768, 1024, 2048 + 1024


def words(count):
    return " ".join(random.Random(count).choices(bpe_run.CORPUS.split()[:35], k=count))


LONG = words(3000)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A model folder with a real tokenizer, whose tokens have several bytes."""
    folder = fake_run.write_model(tmp_path_factory.mktemp("model"), max_position_embeddings=MODEL_TOKENS)
    bpe_run.write_tokenizer(folder)
    return folder


def write(path, *rows):
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(list(rows)), path)
    elif path.suffix == ".csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
    else:
        scripted.write_rows(path, rows)
    return str(path)


def workload(data_path, kind="gsm8k", **settings):
    return {"kind": "environment", "environment": {"kind": kind, "data_path": data_path, **settings}}


def questions(path, *texts):
    return write(path, *({"question": text, "answer": "#### 7"} for text in texts))


def job(model, work, **settings):
    given = {
        "executor": {"model_path": str(model), "sampling": {"max_new_tokens": ANSWER_TOKENS}},
        "hardware_config": "H100",
        "cluster": {"num_nodes": 1, "gpus_per_node": 1},
        "train_gpus": 1,
        "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 1}]},
        "workload": work,
    }
    return mapping_document(given | settings)


def context_of(document, **options):
    """Return the context, which a simulation and a real run must agree on."""
    jobs = (resolve(document, blocks, **options) for blocks in ({}, REAL_RUN))
    (context,) = {each.experiment.heterogeneous_rollout.max_model_len for each in jobs}
    return context


def chat(*texts, roles=("user", "assistant")):
    return [{"role": role, "content": text} for role, text in zip(itertools.cycle(roles), texts)]


def num_tokens(model, text):
    return int(TokenCounter(str(model / "tokenizer.json")).count([text])[0])


TOOL = {"type": "function", "function": {"name": "look", "description": LONG}}
REPAIR = {"expected_output_json": '{"t": "PASSED"}', "docker_image": "org/image"}
ONE_TURN = {"backend": "docker", "max_turns": 1}
CASES = {"inputs": [""], "outputs": ["1"]}
ROWS = {
    "text": ("d.jsonl", {"question": LONG, "answer": "#### 7"}, {}),
    "another spelling": ("d.csv", {"Question": LONG, "Answer": "#### 7"}, {}),
    "a chat with its solution": ("d.parquet", {"prompt": chat(LONG, LONG), "answer": "#### 7"}, {}),
    "many messages": ("d.jsonl", {"messages": chat(*["the box"] * 401), "answer": "#### 7"}, {}),
    "a chat as text": ("d.csv", {"prompt": json.dumps(chat(LONG)), "answer": "7"}, {"kind": "dapo_math"}),
    "tools": ("d.jsonl", {"question": "?", "tools": [TOOL], "answer": "#### 7"}, {}),
    "a system prompt": (
        "d.jsonl",
        {"question": "?", "answer": "#### 7"},
        {"dialogue": {"system_prompt": "7" * 4000}},
    ),
    "named columns": (
        "d.parquet",
        {"info": {"ask": LONG}, "rules": LONG, "question": "?", "answer": "#### 7", "notes": LONG},
        {"columns": {"prompt": "info.ask", "system": "rules"}},
    ),
    "starter code": (
        "d.jsonl",
        {"question": LONG, "starter_code": LONG, "test_cases": CASES},
        {"kind": "code_agent", "max_turns": 1},
    ),
    "an issue": (
        "d.parquet",
        {"problem_statement": f"{LONG}[ISSUE]{LONG}[/ISSUE]", **REPAIR},
        {"kind": "r2e_gym", **ONE_TURN},
    ),
    "R2E-Gym's tools": (
        "d.jsonl",
        {"problem_statement": LONG, **REPAIR},
        {"kind": "r2e_gym", "tools": "r2e_gym", **ONE_TURN},
    ),
}


@pytest.mark.parametrize("case", ROWS)
def test_the_context_holds_the_rendered_prompt_and_little_more(model, tmp_path, case):
    name, row, settings = ROWS[case]
    work = workload(write(tmp_path / name, row), **settings)
    environment = find_environment(work["environment"]).make()
    prompt = environment.reset(environment.tasks[0], np.random.default_rng(0)).first_prompt
    needed = len(ChatTokens.load(model).first_prompt(prompt)) + ANSWER_TOKENS
    assert USUAL < needed <= context_of(job(model, work)) < 1.6 * needed


def test_prompts_that_no_run_would_play_do_not_count(model, tmp_path):
    beyond_the_model = questions(tmp_path / "a.jsonl", "?", "7" * MODEL_TOKENS, "7" * 10**6)
    assert context_of(job(model, workload(beyond_the_model))) == USUAL
    rows = write(tmp_path / "b.jsonl", *({"prompt": chat(text), "answer": "7"} for text in ("?", LONG)))
    assert context_of(job(model, workload(rows, "dapo_math", max_prompt_characters=100))) == USUAL


def test_the_context_ends_at_the_models_and_the_answers_limit_stays(model, tmp_path):
    document = job(model, workload(questions(tmp_path / "d.jsonl", "7" * (MODEL_TOKENS - 500))))
    assert context_of(document) == MODEL_TOKENS
    assert resolve(document, {}).executor.sampling.max_new_tokens == ANSWER_TOKENS


def test_a_large_data_set_is_read_once_and_only_its_longest_prompts_are_tokenized(
    model, tmp_path, monkeypatch
):
    monkeypatch.setattr(prompt_lengths, "_TOKENIZED_BYTES", 1)
    counted, count = [], TokenCounter.count
    monkeypatch.setattr(
        TokenCounter, "count", lambda self, texts: counted.append(texts) or count(self, texts)
    )
    # The digits have the fewest bytes, but the most tokens.
    path = questions(tmp_path / "d.jsonl", *(words(2000 + i) for i in range(40)), "7" * 6000)
    assert context_of(job(model, workload(path))) >= 6000 + ANSWER_TOKENS
    assert len(counted) == 8
    questions(tmp_path / "d.jsonl", "?")
    assert context_of(job(model, workload(path))) == USUAL


@pytest.mark.parametrize(
    "evaluation", [{"enabled": True}, {"data_path": "test.jsonl", "max_new_tokens": 3000}]
)
def test_evaluation_prompts_count_if_they_are_played(model, tmp_path, monkeypatch, evaluation):
    monkeypatch.chdir(tmp_path)
    questions(tmp_path / "train.jsonl", "?")
    questions(tmp_path / "test.jsonl", LONG)
    context = context_of(job(model, workload(str(tmp_path)), **{"executor.evaluation": evaluation}))
    assert context > num_tokens(model, LONG) + evaluation.get("max_new_tokens", ANSWER_TOKENS)
    assert context_of(job(model, workload(str(tmp_path)), **{"executor.evaluation.enabled": False})) == USUAL


def test_in_a_mix_the_longest_prompt_gets_the_limit_that_another_source_set(model, tmp_path):
    sources = {
        "long_prompts": {"workload": workload(questions(tmp_path / "a.jsonl", LONG))},
        "long_answers": {"workload": workload(questions(tmp_path / "b.jsonl", "?"), "dapo_math")},
    }
    document = job(model, {"kind": "mix", "sources": sources}, executor={"model_path": str(model)})
    assert context_of(document) > num_tokens(model, LONG) + 20_480


def fit_only(monkeypatch, tokens):
    """Let no longer context fit, which the tiny model of these tests would on any GPU."""
    monkeypatch.setattr(derive, "has_room_for", lambda spec, context: context <= tokens)


def test_several_turns_keep_their_room_unless_only_the_first_fits(model, tmp_path, monkeypatch):
    short, long = (questions(tmp_path / f"{len(text)}.jsonl", text) for text in ("?", "7" * 3000))
    before, after = (
        context_of(job(model, workload(each, "search_r1", corpus_path="c"))) for each in (short, long)
    )
    assert after - before >= 3000 - 2048
    fit_only(monkeypatch, 9000)
    assert context_of(job(model, workload(long, "search_r1", corpus_path="c"))) == 8192


@pytest.mark.parametrize("blocks", [{}, REAL_RUN])
def test_a_context_that_does_not_fit_is_refused_unless_the_job_gives_one(
    model, tmp_path, blocks, monkeypatch
):
    fit_only(monkeypatch, 6000)
    work = workload(questions(tmp_path / "d.jsonl", "?", "7" * 9000))
    with pytest.raises(
        UserError, match=rf"{CONTEXT}: the longest prompt of d.jsonl has 9,000 tokens.* not fit"
    ):
        resolve(job(model, work), blocks)
    assert context_of(job(model, work, **{CONTEXT: 4096})) == 4096


def test_a_resumed_run_keeps_its_context(model, tmp_path):
    work = workload(questions(tmp_path / "d.jsonl", "?"))
    stored = resolve(job(model, work), REAL_RUN).tree()
    questions(tmp_path / "d.jsonl", LONG)
    resumed = resolve(job(model, work), REAL_RUN, stored=stored)
    assert resumed.experiment.heterogeneous_rollout.max_model_len == USUAL < context_of(job(model, work))


def test_a_simulation_says_when_it_lacks_the_data(model, tmp_path):
    notes = resolve(job(model, workload(str(tmp_path / "absent.jsonl"))), {}).notes
    assert any("assumes prompts of up to 2,048 tokens" in each and "absent.jsonl" in each for each in notes)


def plan_without_lengths(folder, task, *sets, **options):
    fake_run.write_model(folder / "model", max_position_embeddings=MODEL_TOKENS)
    document = fake_run.document(folder, *sets)
    for key in (CONTEXT, "executor.sampling.max_new_tokens", "executor.trainer.max_seq_length_tokens"):
        document.remove(key)
    document.tree["workload"]["environment"] = task
    return make_plan(resolve(document, REAL_RUN, **options))


def test_a_run_trains_on_every_prompt_with_its_whole_answer(tmp_path):
    lengths, coin = (300, 3000, 5000), itertools.cycle("7778")
    (tmp_path / "reward.py").write_text(
        "def score(response, answer):\n    return float(response.endswith(answer))\n"
    )
    write(
        tmp_path / "d.jsonl", *({"prompt": f"{each}: ".ljust(each, "x"), "answer": "7"} for each in lengths)
    )
    task = {
        "kind": "dataset",
        "data_path": "d.jsonl",
        "reward_function": "reward.py:score",
        "reward_concurrency": 1,
    }
    plan = plan_without_lengths(tmp_path, task, "total_steps=1", "batch_size=12", "max_head_offpolicyness=0")
    check_prompts(plan, fake_run.tokens_of(tmp_path))
    fake = FakeConfig(max_model_len=plan.resolved.experiment.heterogeneous_rollout.max_model_len)
    speak = scripted.speaking(lambda prompt, turn: "y" * 199 + next(coin))
    samples = fake_run.run_fake(tmp_path, given=plan, fake=fake, on_servers=speak).trainer.batches[1].samples
    trained = Counter(int(re.search(rb"\d+", bytes(map(int, each.tokens[:20])))[0]) for each in samples)
    assert trained == dict.fromkeys(lengths, 4)
    assert min(each.loss_mask.sum() for each in samples) >= 200


OWN = """
from dataclasses import dataclass
from types import SimpleNamespace
from executor import Observation, Task, TurnRules

@dataclass(frozen=True)
class Config:
    length: int = 1

class Own:
    turn_rules = TurnRules()

    def __init__(self, config: Config):
        self.tasks = [*(Task(i, f"task {i}") for i in range(300)), Task(300, "x" * config.length)]

    def reset(self, task, rng):
        return SimpleNamespace(first_prompt=Observation(text=task.text, formatted=True))
"""


@pytest.mark.parametrize("length", [2500, 5000])
@pytest.mark.parametrize("is_evaluated", [False, True])
def test_a_start_refuses_prompts_that_the_data_did_not_show(tmp_path, length, is_evaluated):
    (tmp_path / "own.py").write_text(OWN)
    task = {"kind": "own.py:Own", "length": 1 if is_evaluated else length}
    sets = [f"executor.evaluation.environment.length={length}"] * is_evaluated
    plan, tokens = plan_without_lengths(tmp_path, task, *sets), fake_run.tokens_of(tmp_path)
    with pytest.raises(
        UserError, match=rf"{CONTEXT}: Libra chose 3,072, .* set it to {length + ANSWER_TOKENS},"
    ):
        check_prompts(plan, tokens)
    check_prompts(plan_without_lengths(tmp_path, task, *sets, stored=plan.resolved.tree()), tokens)
