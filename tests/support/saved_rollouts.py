"""Saves one job in the form of each trainer, as that trainer's own writer lays it out.

A token is a word of three letters, so that estimates from texts are exact but for the markers of a chat template.
"""

import dataclasses
import json
import pickle
import zipfile
from itertools import groupby

import pandas as pd

PROMPT, SAID, REPLY = "ask ", "abc ", "obs "


@dataclasses.dataclass
class Sample:
    """spans: the tokens of the model and of the environment in turn. resumed: tokens of older weights."""

    step: int
    group: int
    prompt: int
    index: int
    prompt_tokens: int
    spans: list
    reward: float
    resumed: int = 0

    @property
    def question(self):
        name = "".join(chr(ord("a") + self.prompt // 26**place % 26) for place in range(3))
        return f"{name} " + PROMPT * (self.prompt_tokens - 1)

    @property
    def texts(self):
        return [(REPLY if at % 2 else SAID) * size for at, size in enumerate(self.spans)]

    @property
    def mask(self):
        return [1 - at % 2 for at, size in enumerate(self.spans) for _ in range(size)]

    @property
    def tokens(self):
        return [self.prompt] * self.prompt_tokens + [7] * sum(self.spans)

    def response(self, opening, closing):
        return "".join(opening + text + closing if at % 2 else text for at, text in enumerate(self.texts))

    @property
    def chatml(self):
        return self.response("<|im_end|>\n<|im_start|>user\n", "<|im_end|>\n<|im_start|>assistant\n")

    @property
    def messages(self):
        return [
            {"role": "user" if at % 2 else "assistant", "content": text} for at, text in enumerate(self.texts)
        ]


def write_lines(path, rows):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def by(name, samples):
    return [(key, list(each)) for key, each in groupby(samples, lambda sample: getattr(sample, name))]


def verl(folder, samples):
    for step, own in by("step", samples):
        rows = [
            {
                "input": f"user\n{each.question}\nassistant\n",
                "output": each.response("user\n", "\nassistant\n"),
            }
            | {"gts": None, "score": each.reward, "step": step, "uid": f"g{each.group}_{each.index}_0"}
            for each in own
        ]
        write_lines(folder / f"{step}.jsonl", rows)


def trl_rows(step, samples):
    return [
        {"step": step, "prompt": each.question, "completion": each.response("\nuser\n", "\nassistant\n")}
        | {"accuracy_reward": each.reward, "advantage": 0.5}
        for each in samples
    ]


def trl(folder, samples):
    (folder / "completions").mkdir()
    (folder / "trainer_state.json").write_text("{}")
    for step, own in by("step", samples):
        pd.DataFrame(trl_rows(step, own)).to_parquet(folder / f"completions/completions_{step:05d}.parquet")


def wandb(folder, samples):
    for step, own in by("step", samples):
        rows = trl_rows(str(step), own)
        table = {"columns": list(rows[0]), "data": [list(row.values()) for row in rows]}
        write_lines(folder / f"files/media/table/completions_{step}_0a1b2c.table.json", [table])


def slime_row(each):
    mask = [0] * each.resumed + each.mask[each.resumed :]
    row = {"group_index": each.group, "index": each.index, "prompt": each.question, "tokens": each.tokens}
    return row | {
        "response": each.chatml,
        "response_length": len(mask),
        "loss_mask": mask,
        "reward": each.reward,
    }


def slime(folder, samples):
    (folder / "rollout_data").mkdir()
    for step, own in by("step", samples):
        with zipfile.ZipFile(folder / f"rollout_data/{step}.pt", "w") as archive:
            saved = {"rollout_id": step, "samples": [slime_row(each) for each in own]}
            archive.writestr(f"{step}/data.pkl", pickle.dumps(saved, protocol=2))


def areal(folder, samples):
    for group, own in by("group", samples):
        rows = []
        for each in own:
            # All but the last sample of a group may have ended under the weights before.
            version = each.step - (each is not own[-1] and not each.resumed)
            row = {
                "task_id": group,
                "sample_idx": each.index,
                "seqlen": len(each.tokens),
                "reward": each.reward,
            }
            row |= {"prompt_len": each.prompt_tokens, "head_version": each.step - 1, "tail_version": version}
            row |= {"prompt": each.question, "completion": each.chatml}
            parts = [
                {"role": "context" if at % 2 else "gen", "len": size} for at, size in enumerate(each.spans)
            ]
            segments = [{"role": "prompt", "len": each.prompt_tokens}, *parts]
            rows.append(row | {"segments": segments} if len(parts) > 1 else row)
        write_lines(folder / f"rollout/{own[0].step}/{group}.jsonl", rows)
        write_lines(folder / f"eval-rollout/{own[0].step}/{group}.jsonl", rows[:1])


def nemo_rl(folder, samples):
    for step, own in by("step", samples):
        width, rows = max(len(each.tokens) for each in own), []
        for number, each in enumerate(own):
            padding = [0] * (width - len(each.tokens))
            row = {
                "content": [each.question, *each.texts],
                "rewards": each.reward,
                "input_lengths": len(each.tokens),
            }
            row |= {"token_ids": each.tokens + padding}
            row |= {"token_loss_mask": [0] * each.prompt_tokens + each.mask + padding}
            rows.append({key: [value] for key, value in row.items()} | {"idx": number})
        write_lines(folder / f"exp_001/train_data_step{step}.jsonl", rows)
        write_lines(folder / f"exp_001/val_data_step{step}.jsonl", rows[:1])


def prime_rl(folder, samples):
    def episode(each):
        opening = {
            "message": {"role": "user", "content": each.question},
            "token_ids": [1] * (each.prompt_tokens - 1),
        }
        nodes = [opening | {"sampled": False}]
        for at, (message, size) in enumerate(zip(each.messages, each.spans, strict=True)):
            # The template's opening of an answer belongs to the answer's node, and is not sampled.
            mask = [False] * (size - 1) if at % 2 else [False] + [True] * size
            nodes.append({"parent": at, "message": message, "sampled": not at % 2, "mask": mask})
            nodes[-1]["token_ids"] = [1] * len(mask)
        trace = {"nodes": nodes, "rewards": {"solved": {"score": 2 * each.reward, "weight": 0.5}}}
        task = {"type": "Task", "key": f"task{each.prompt}", "data": {}}
        return {
            "id": f"{each.group}-{each.index}",
            "task": task,
            "group": {"id": str(each.group)},
            "traces": [trace],
        }

    write_lines(folder / "metrics.jsonl", [{"step": 1}])
    for step, own in by("step", samples):
        for kind in ("train/all", "train/effective", "eval/all"):
            write_lines(folder / f"rollouts/step_{step}/{kind}/traces.jsonl", map(episode, own))


def skyrl(folder, samples):
    for step, own in by("step", samples):
        rows = [
            {"input_prompt": each.question, "output_response": each.chatml, "score": each.reward}
            for each in own
        ]
        write_lines(folder / f"dumped_evals/global_step_{step}_evals/gsm8k.jsonl", rows)
        write_lines(
            folder / f"dumped_evals/global_step_{step}_evals/aggregated_results.jsonl", [{"eval/all": 1}]
        )


def messages(folder, samples):
    rows = [
        {"step": each.step, "reward": each.reward}
        | {"messages": [{"role": "user", "content": each.question}, *each.messages]}
        for each in samples
    ]
    write_lines(folder / "log.jsonl", rows)


def csv_for_each_step(folder, samples):
    for step, own in by("step", samples):
        rows = [
            {"trajectory_id": number, "turn": at // 2, "prompt_id": each.prompt, "reward": each.reward}
            | {"prompt_tokens": each.prompt_tokens + sum(each.spans[:at]), "output_tokens": each.spans[at]}
            for number, each in enumerate(own)
            for at in range(0, len(each.spans), 2)
        ]
        pd.DataFrame(rows).to_csv(folder / f"step_{step}.csv", index=False)


WITH_COUNTS = (slime, areal, nemo_rl, prime_rl, messages, csv_for_each_step)
WITH_TEXT = (verl, trl, wandb, skyrl)
