"""Whole runs of the built-in tasks on mock engines that say what a test has scripted, a byte a token."""

import json

from tests.support import fake_run
from tests.support.fake_server import FakeConfig

UNITTEST = "python3 -m unittest discover -v -s . -p 'test_*.py'"
RARE_POLLS = ("executor.metrics_period_s=1", "executor.engines.health_period_s=1")
"""Settings for a run whose engines are idle while a command runs into its time limit."""


def speaking(script):
    """Make the engines say `script(prompt, turn)`, and honour stop strings and limits."""

    def on_servers(servers):
        for engine in (server.engine for server in servers):

            def generate(stream, count, unsent, engine=engine):
                prompt = bytes(t for t in stream.context[: stream.num_prompt] if t < 256).decode("latin-1")
                turn = stream.request_id.split(".")[1] if "." in stream.request_id else "0"
                stream.spans.append([engine.version, 0])
                for token in [*script(prompt, int(turn)).encode(), fake_run.STOP][: stream.max_tokens]:
                    stream.context.append(token)
                    unsent.append(token)
                    if token in stream.stop or stream.at_stop_string():
                        return "stop"
                return "length"

            engine._generate = generate

    return on_servers


def in_turns(*turns):
    """Return a script that says these, and then the last again."""
    return lambda prompt, turn: turns[min(turn, len(turns) - 1)]


def train(folder, environment, script, *sets, context=4096, **options):
    """Run one step of two samples, whose turns have up to 200 tokens."""
    sizes = [
        f"heterogeneous_rollout.max_model_len={context}",
        f"executor.trainer.max_seq_length_tokens={context}",
    ]
    job = ["total_steps=1", "batch_size=2", "n_samples=2", "max_head_offpolicyness=0"]
    plan = fake_run.plan_with(
        folder, environment, *sizes, *job, "executor.sampling.max_new_tokens=200", *sets
    )
    fake = FakeConfig(max_model_len=context)
    return fake_run.run_fake(
        folder, given=plan, fake=fake, on_servers=speaking(script), limit_s=300, **options
    )


def trained_text(run):
    """Return the text of the first sample's tokens that are in the loss."""
    sample = run.trainer.batches[1].samples[0]
    return bytes(int(t) for t in sample.tokens[sample.loss_mask] if t < 256).decode()


def write_rows(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def read_rows(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def search_task(folder, page="Eiffel built the tower.", **settings):
    """Return a `search_r1` environment of one question, whose answer is Eiffel."""
    write_rows(folder / "q.jsonl", [{"question": "who built the tower?", "golden_answers": ["Eiffel"]}])
    write_rows(folder / "c.jsonl", [{"title": "Tower", "text": page}] * 3)
    return {"kind": "search_r1", "data_path": "q.jsonl", "corpus_path": "c.jsonl", **settings}


def repair_task(folder, command=UNITTEST, imports="import m", **settings):
    """Return an `r2e_gym` environment of one repository, in which `m.f` returns 1 and must return 2."""
    (folder / "repo/build/tmp").mkdir(parents=True)
    (folder / "repo/m.py").write_text("def f():\n    return 1\n")
    (folder / "hidden").mkdir()
    (folder / "hidden/test_m.py").write_text(
        f"import unittest\n{imports}\nclass T(unittest.TestCase):\n"
        "    def test_f(self):\n        self.assertEqual(m.f(), 2)\n"
    )
    row = {"problem_statement": "f must return 2", "expected_output_json": '{"T.test_f": "PASSED"}'}
    paths = {"repo_path": "repo", "tests_path": "hidden", "hidden_test_command": command}
    write_rows(folder / "d.jsonl", [row | paths])
    return {"kind": "r2e_gym", "data_path": "d.jsonl", "chat": False, **settings}
