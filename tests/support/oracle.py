"""An environment that logs what the model wrote, and on-policy GRPO on that log with transformers and torch's Adam.

The oracle shares no training code with Libra. It takes from Libra only the random stream that identifies a group.
"""

import json
from dataclasses import dataclass

import numpy as np

from executor.tasks.environments.base import End, Observation, Task, TurnRules
from libra.core.streams import stream


@dataclass(frozen=True)
class LedgerConfig:
    log_path: str = ""


class Ledger:
    """The cipher's lengths, with a reward that differs within nearly every group: the share of odd tokens."""

    def __init__(self, config: LedgerConfig) -> None:
        self.log_path = config.log_path
        self.tasks = [Task(number, letter * 8) for number, letter in enumerate("ABCDEFGH")]
        self.turn_rules = TurnRules(max_tokens=4)

    def reset(self, task, rng):
        return LedgerEpisode(task, rng.random(), self.log_path)


class LedgerEpisode:
    def __init__(self, task, mark, log_path):
        self.first_prompt, self.log_path = Observation(text=task.text), log_path
        self.entry = {"mark": mark, "prompt": task.text}

    def step(self, turn_text, turn_token_ids):
        reward = float(np.mean([token % 2 for token in turn_token_ids] or [0]))
        with open(self.log_path, "a") as log:
            print(json.dumps(self.entry | {"tokens": list(turn_token_ids), "reward": reward}), file=log)
        return End(reward)


def train_again(start, log_path, rows, *, seed, group_size, lr):
    """Make the steps that `rows` of steps.jsonl describe. Returns each gradient norm, and the weights."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer, model = AutoTokenizer.from_pretrained(start), AutoModelForCausalLM.from_pretrained(start)
    model.model.embed_tokens.padding_idx = None  # transformers would not train that row
    adam = torch.optim.Adam(model.parameters(), lr=lr, betas=(0.9, 0.95), eps=1e-8)
    episodes, norms = [json.loads(line) for line in log_path.read_text().splitlines()], []
    for row in rows:
        trained = []
        for number in row["prompts"]:
            # A group that is played again after a resume replaces the earlier one.
            mark = stream(seed, "environment.group", number).random()
            group = [each for each in episodes if each["mark"] == mark][-group_size:]
            assert len(group) == group_size
            rewards = np.array([each["reward"] for each in group])
            if np.ptp(rewards):
                trained += zip(group, (rewards - rewards.mean()) / (rewards.std() + 1e-6), strict=True)
        if not trained:
            norms.append(0.0)
            continue
        tokens, weights = torch.zeros(len(trained), 12, dtype=torch.int64), torch.zeros(len(trained), 12)
        for index, (episode, advantage) in enumerate(trained):
            prompt, said = tokenizer.encode(episode["prompt"], add_special_tokens=False), episode["tokens"]
            tokens[index, : len(prompt + said)] = torch.tensor(prompt + said)
            weights[index, len(prompt) : len(prompt + said)] = advantage / len(said) / len(trained)
        logprobs = model(tokens).logits[:, :-1].log_softmax(-1).gather(-1, tokens[:, 1:, None])[..., 0]
        adam.zero_grad()
        (-(logprobs * weights[:, 1:]).sum()).backward()
        norms.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)))
        adam.step()
    return norms, model.state_dict()
