"""`executor.train` from a script without a main guard, on real vLLM and Megatron: interrupted, then resumed."""

import copy
import itertools
import json
import signal
import subprocess
import sys

import pytest

import executor
from executor.testing.tiny_model import make_tiny_model
from sim.results.sweep import open_result

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800)]

SCRIPT = """
import json, signal, sys, executor
signal.signal(signal.SIGINT, signal.default_int_handler)  # A test in the background ignores it.

def vowels(response):
    return sum(map(response.count, "aeiou"))

def short(completions, **kwargs):
    return [-len(each) for each in completions]

settings = {
    "total_steps": int(sys.argv[1]), "batch_size": 8, "executor.sampling.max_new_tokens": 16,
    "heterogeneous_rollout.max_model_len": 256, "executor.sampling.temperature": 0.7,
    "executor.trainer.grpo": {"advantage": "rloo", "loss": "gspo"},
}
prompts = [f"Say {i}." for i in range(16)]
run = executor.train("tiny", prompts, {vowels: 1, short: 0.1}, eval_data=["Hi."], set=settings)
print(json.dumps([run.is_finished, run.model and run.model.name, list(run.steps.index), len(run.evaluations)]))
"""


def test_a_script_trains_survives_an_interrupt_and_resumes(tmp_path):
    make_tiny_model(tmp_path / "tiny", initializer_range=0.1)
    (tmp_path / "script.py").write_text(SCRIPT)
    command, pipes = [sys.executable, "script.py"], {"cwd": tmp_path, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, "1000"], **pipes) as first:
        for line in first.stdout:
            print(line, end="")
            if "| step 2/1000 | reward" in line:
                first.send_signal(signal.SIGINT)
    assert first.returncode == -signal.SIGINT
    stopped = executor.reopen(tmp_path / "runs/train")
    assert (stopped.is_finished, stopped.model) == (False, None)
    total = int(stopped.steps.index[-1]) + 2
    said = subprocess.run([*command, str(total)], check=True, **pipes).stdout
    print(said)
    assert json.loads(said.splitlines()[-1]) == [True, "final", list(range(1, total + 1)), 2]
    root = tmp_path / "runs/train"
    for row in map(json.loads, (root / "steps.jsonl").read_text().splitlines()):
        parts = row["reward_parts"]
        assert row["reward_mean"] == pytest.approx(parts["vowels"] + 0.1 * parts["short"])
    html = open_result(root).report().read_text()
    assert "Evaluation samples at step 0" in html
    assert "The parts of the training reward" in html


def test_a_loaded_peft_model_trains_on_an_endless_stream_and_resumes(tmp_path):
    import peft
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tiny = make_tiny_model(tmp_path / "tiny", initializer_range=0.1)
    tokenizer, base = AutoTokenizer.from_pretrained(tiny), AutoModelForCausalLM.from_pretrained(tiny)
    tokenizer.chat_template = "{% for m in messages %}<<{{ m.content }}>>{% endfor %}"
    base.resize_token_embeddings(520, mean_resizing=False)
    model = peft.get_peft_model(base, peft.LoraConfig(r=4, init_lora_weights=False, task_type="CAUSAL_LM"))
    start = copy.deepcopy(model)

    def logged(function):
        return lambda *args, **kwargs: function(*args, **kwargs)

    @logged
    def surprise(completion_ids, prompts, log_extra, **kwargs):
        log_extra("ids", [json.dumps(each) for each in completion_ids])
        return [float(sum(each) % 7) for each in completion_ids]

    def train(steps):
        rows = ({"prompt": [{"role": "user", "content": f"Say {n}."}]} for n in itertools.count())
        args = {"max_steps": steps, "max_completion_length": 6, "learning_rate": 1e-2, "beta": 0.1}
        args |= {
            "lr_scheduler_type": "constant",
            "output_dir": tmp_path / "run",
            "vllm_max_model_length": 128,
        }
        own = {"executor.logging.samples": 8}
        return executor.train(
            model=model,
            processing_class=tokenizer,
            reward_funcs=surprise,
            train_dataset=rows,
            args=args,
            set=own,
        )

    run = train(2)
    samples = [
        json.loads(line) for line in (run.folder / "samples/train-000001.jsonl").read_text().splitlines()
    ]
    print(samples[0], run.steps.iloc[0].to_dict())
    prompt = tokenizer.encode(samples[0]["turns"][0]["input"])
    assert samples[0]["turns"][0]["input"].startswith("<<Say ")
    # The trainer's first entropy is that of the caller's model, by peft, on the same tokens.
    entropies = []
    for ids in (json.loads(each["logged"]["ids"]) for each in samples):
        logits = start.eval()(input_ids=torch.tensor([prompt + ids])).logits[0, len(prompt) - 1 : -1]
        entropies += torch.distributions.Categorical(logits=logits).entropy().tolist()
    first = run.steps.iloc[0]
    assert first["figures.entropy"] == pytest.approx(sum(entropies) / len(entropies), abs=1e-4)
    assert first["figures.logprob_diff_max"] < 1e-3  # So the engine computes it too.
    assert list(train(3).steps.index) == [1, 2, 3]
    tokens = torch.tensor([prompt])
    final = AutoModelForCausalLM.from_pretrained(run.model)(input_ids=tokens).logits
    torch.testing.assert_close(model.eval()(input_ids=tokens).logits, final, atol=1e-4, rtol=1e-4)
    assert not torch.allclose(start(input_ids=tokens).logits, final, atol=1e-3)
