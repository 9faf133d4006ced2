"""Sample dumps and dashboards of whole runs, and the stop strings and cut-off thoughts that the dumps show."""

import json
import struct
import subprocess
import sys

import pytest

from libra.core.errors import UserError
from libra.record.learning import read_curve
from sim.results.plots.learning import plot_learning
from tests.support import fake_server
from tests.support.fake_run import STOP, ByteTokenizer, FakeTrainer, plan_with, run_fake, tokens_of
from tests.support.fake_server import FakeConfig


def samples(run, name="train-000001"):
    return [json.loads(line) for line in (run.root / "samples" / f"{name}.jsonl").read_bytes().splitlines()]


def scalars(folder, tag):
    event_type = pytest.importorskip("tensorboardX.proto.event_pb2").Event
    data, found = b"".join(path.read_bytes() for path in folder.iterdir()), []
    while data:
        (size,) = struct.unpack("<Q", data[:8])
        event, data = event_type.FromString(data[12 : 12 + size]), data[16 + size :]
        found += [(event.step, value.simple_value) for value in event.summary.value if value.tag == tag]
    return found


def test_tensorboard_and_report_show_each_step_once_after_a_resume(tmp_path):
    sets = (
        "total_steps=4",
        "executor.checkpoint.interval_steps=2",
        "executor.evaluation.enabled=true",
        "executor.logging.tensorboard=true",
    )
    run_fake(tmp_path, *sets, trainer=FakeTrainer(fail_at=4))
    run = run_fake(tmp_path, *sets)
    steps, evaluations = run.steps, read_curve(run.root / "eval.jsonl")
    assert (len(steps), len(evaluations)) == (4, 2)
    lines = plot_learning(steps, evaluations).axes[0].lines
    for section, rows, line in (("train", steps, lines[0]), ("eval", evaluations, lines[1])):
        expected = [(row["version"], pytest.approx(row["reward_mean"])) for row in rows]
        assert scalars(run.root / "tensorboard", f"{section}/reward_mean") == expected
        assert list(zip(*line.get_data(), strict=True)) == expected


def test_tensorboard_does_not_import_torch(tmp_path):
    code = (
        "import sys, pathlib; from executor.monitoring.dashboards import TensorBoard\n"
        "TensorBoard(pathlib.Path(sys.argv[1]), print).log(1, {'a': 2}); assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code, tmp_path], check=True)
    assert scalars(tmp_path, "a") == [(1, 2)]


def test_sample_dumps_are_bounded_and_cut_back_on_resume(tmp_path):
    sets = (
        "total_steps=6",
        "executor.checkpoint.interval_steps=4",
        "executor.logging={samples: 3, keep_sample_files: 2, max_sample_characters: 4}",
    )
    run = run_fake(tmp_path, *sets, trainer=FakeTrainer(fail_at=6))
    assert sorted(path.stem[-1] for path in (run.root / "samples").iterdir()) == ["1", "4", "5"]
    assert [row["reward"] for row in samples(run)] == [
        run.trainer.batches[1].samples[i].reward for i in (0, 2, 5)
    ]
    assert samples(run)[0]["turns"][0]["input"][2:-2] == "[... 4 characters omitted ...]"
    run_fake(tmp_path, *sets, trainer=FakeTrainer(fail_at=5))
    assert sorted(path.stem[-1] for path in (run.root / "samples").iterdir()) == ["1", "4"]


@pytest.fixture
def scripted(tmp_path, monkeypatch):
    """Runs one step with a model that always says `text`, and whose template opens a thought by default."""
    render = ByteTokenizer.apply_chat_template

    def thinking(self, messages, *, enable_thinking=True, **more):
        return render(self, messages, **more) + "<think>\n" * (
            enable_thinking and more["add_generation_prompt"]
        )

    monkeypatch.setattr(ByteTokenizer, "apply_chat_template", thinking)
    monkeypatch.setattr(ByteTokenizer, "chat_template", "{% if enable_thinking %}")

    def run(environment, text, *sets):
        script = [*text.encode(), STOP]

        def next_token(context, *_):
            return script[max(n for n in range(len(script)) if context[len(context) - n :] == script[:n])]

        monkeypatch.setattr(fake_server, "next_token", next_token)
        plan = plan_with(
            tmp_path,
            environment,
            "total_steps=1",
            "heterogeneous_rollout.max_model_len=1024",
            "executor.trainer.max_seq_length_tokens=1024",
            "executor.sampling.max_new_tokens=32",
            "executor.logging.samples=1",
            "executor.evaluation.max_tasks=1",
            *sets,
        )
        return run_fake(tmp_path, given=plan, fake=FakeConfig(max_model_len=1024))

    return run


@pytest.mark.parametrize(
    ("text", "sets", "reward", "finish_reason"),
    [
        ("Maybe 7? No, that cannot be, so let me", (), -1, "length"),
        ("Hm.</think>7", (), 2, "stop"),
        ("7", ("executor.chat_template_kwargs={enable_thinking: false}",), 2, "stop"),
        ("Hm.</think>8 END 7", ("executor.sampling.stop=[END]",), -1, "stop"),
    ],
)
def test_thoughts_and_stop_strings(scripted, tmp_path, text, sets, reward, finish_reason):
    for split in ("train", "test"):
        (tmp_path / f"{split}.jsonl").write_text(json.dumps({"prompt": split}))
    (tmp_path / "reward.py").write_text('def says_seven(response): return 2 if "7" in response else -1')
    run = scripted(
        {"kind": "dataset", "data_path": ".", "reward_function": "reward.py:says_seven"}, text, *sets
    )
    for (row,) in (samples(run), samples(run, "eval-000001")):
        assert (row["reward"], row["turns"][0]["finish_reason"]) == (reward, finish_reason)
    assert run.steps[0]["truncated_fraction"] == (finish_reason == "length")


def test_a_plain_text_call_ends_the_turn(scripted):
    environment = {"kind": "search_r1", "num_hits": 1, "dialogue": {"chat": False, "max_turns": 2}}
    run = scripted(environment, "<search>a</search>INVENTED")
    for (row,) in (samples(run), samples(run, "eval-000000")):
        assert row["turns"][0]["output"] == "<search>a</search>"
        assert row["turns"][1]["input"].startswith("\n<information>")


@pytest.mark.parametrize("kind", ["r2e_gym", "code_agent"])
def test_a_cut_off_thought_is_not_a_submission(scripted, kind):
    (row,) = samples(
        scripted({"kind": kind, "max_turns": 2, "num_tasks": 1}, "Let me look at the files, and then at")
    )
    assert "ended inside a thought" in row["turns"][1]["input"]


@pytest.mark.parametrize("options", [{"enable_thinkng": False}, {"enable_thinking": "false"}, {"tools": []}])
def test_template_options_without_effect_are_refused(scripted, tmp_path, options):
    with pytest.raises(UserError, match=f"chat_template_kwargs.{next(iter(options))}"):
        tokens_of(tmp_path).with_options(options)
