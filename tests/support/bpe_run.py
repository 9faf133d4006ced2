"""Runs agents with a trained BPE tokenizer and a reasoning model's chat template, on engines that keep a log."""

import asyncio
import json
import re
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from executor.tasks.prompts.chat import ChatTokens
from tests.support import fake_run
from tests.support.fake_server import FakeConfig

CONTEXT = 2048
CORPUS = """The user asks a question, and the assistant thinks about it before it answers. It may call a shell tool,
read the result, and think again. Here is the answer: there are three things in the box, and the other one is red.
{"name": "shell", "arguments": {"command": "list the things"}} system user assistant tool function parameters"""
TEMPLATE = """{%- if tools %}<|im_start|>system
{% for tool in tools %}{{ tool | tojson }}
{% endfor %}<|im_end|>
{% endif -%}
{%- set last = namespace(user=-1) -%}
{%- for message in messages %}{% if message.role == 'user' %}{% set last.user = loop.index0 %}{% endif %}{% endfor -%}
{%- for message in messages -%}
<|im_start|>{{ message.role }}
{% if message.role == 'assistant' -%}
{%- set thought, end, text = message.content.rpartition('</think>') -%}
{%- set thought = message.reasoning_content or thought.replace('<think>', '') -%}
{%- if thought and loop.index0 > last.user %}<think>{{ thought }}</think>{% endif %}{{ text }}
{%- for call in message.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor -%}
{%- else %}{{ message.content }}{% endif -%}
<|im_end|>
{% endfor -%}
{%- if add_generation_prompt %}<|im_start|>assistant
{% if enable_thinking is false %}<think></think>{% endif %}{% endif %}"""


def write_tokenizer(folder):
    bpe = Tokenizer(models.BPE())
    bpe.pre_tokenizer, bpe.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=480, initial_alphabet=alphabet, show_progress=False)
    bpe.train_from_iterator([CORPUS], trainer)
    bpe.add_special_tokens(["<|im_start|>", "<|im_end|>"])
    bpe.add_tokens(["<think>", "</think>", "<tool_call>", "</tool_call>"])
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=bpe, eos_token="<|im_end|>", chat_template=TEMPLATE)
    tokenizer.save_pretrained(folder)
    return tokenizer


@dataclass
class Sampled:
    """trajectory: None in an evaluation."""

    trajectory: int | None
    prompt: list[int]
    output: list[int]


def serve(server, tokenizer, answer, log, folder):
    """Say `answer(prompt, number)` in pieces of five characters, which the tokenizer would split otherwise.

    A turn whose prompt has `hold NAME` in its last message waits for the file `gone-NAME`.
    """

    async def run(sequence, original=server.engine.run):
        if held := re.search(r"hold (\w+)", tokenizer.decode(sequence.context).rpartition("user\n")[2]):
            (folder / f"held-{held[1]}").touch()
            while not (folder / f"gone-{held[1]}").exists():
                await asyncio.sleep(0.005)
        async for item in original(sequence):
            yield item

    def generate(sequence, count, unsent):
        pieces = re.findall(r"</?\w+>|[^<]{1,5}", answer(tokenizer.decode(sequence.context), len(log)))
        whole = [*(token for piece in pieces for token in tokenizer.encode(piece)), tokenizer.eos_token_id]
        said, name = whole[: sequence.max_tokens], sequence.request_id
        trajectory = None if "eval" in name else int(re.search(r"\d+", name)[0])
        log.append(Sampled(trajectory, sequence.context.copy(), said))
        sequence.spans.append([server.engine.version, 0])
        sequence.context += said
        unsent += said
        return "stop" if said == whole else "length"

    server.engine.run, server.engine._generate = run, generate


def write_rows(path: Path, rows):
    path.write_text("".join(json.dumps({"folder": str(path.parent)} | row) + "\n" for row in rows))
    return path


def train(folder, function, rows, answer, *sets, num_trained=None, **settings):
    """Train one step on two samples of each row. Return the run, the tokenizer and all that was sampled."""
    tokenizer, log = write_tokenizer(folder / "tokenizer"), []
    write_rows(folder / "rows.jsonl", rows)
    plan = fake_run.plan_with(
        folder,
        {"kind": "agent", "data_path": "rows.jsonl", "function": function, **settings},
        *("total_steps=1", "n_samples=2", f"batch_size={2 * (num_trained or len(rows))}"),
        *(f"workload.max_prompts={len(rows)}", f"max_concurrent_rollouts={2 * len(rows)}"),
        *(
            f"heterogeneous_rollout.max_model_len={CONTEXT}",
            f"executor.trainer.max_seq_length_tokens={CONTEXT}",
        ),
        *("heterogeneous_rollout.engine.max_num_seqs=64", "executor.sampling.max_new_tokens=200", *sets),
    )

    def on_servers(servers):
        for server in servers:
            serve(server, tokenizer, answer, log, folder)

    with patch.object(fake_run, "tokens_of", lambda _: ChatTokens.load(folder / "tokenizer")):
        fake = FakeConfig(max_model_len=CONTEXT)
        run = fake_run.run_fake(folder, given=plan, fake=fake, on_servers=on_servers, limit_s=600)
    assert (run.outcome.error, len(run.steps)) == (None, 1), (run.root / "logs/agents.log").read_text()[
        -4000:
    ]
    return run, tokenizer, log
