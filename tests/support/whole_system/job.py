"""A job for the whole-system test: its config, what its episodes do, and what goes wrong."""

import copy
import json
from dataclasses import dataclass, field

from executor.tasks.prompts.oversized import most_characters
from tests.support.full_size import write_full_model
from tests.support.whole_system import tokens

MODEL = "Qwen3-1.7B"
ENVIRONMENT = "task.py:Chores"
_TASK_FILE = 'import sys\n\nChores = sys.modules["tests.support.whole_system.environment"].Chores\n'
"""Libra hashes every file that a user's environment imports, which would take a fifth of a job's time."""
_COLUMNS = (
    "trajectory_id,prompt_id,turn,prompt_tokens,output_tokens,tool_name,tool_latency_s,start_latency_s,reward"
)


@dataclass(frozen=True)
class Turn:
    """One turn of a script.

    Attributes:
        output_tokens: What the model generates, its stop token included.
        wait_s: The duration of the tool call that follows, or of the reward after the last turn.
        payload_tokens: The length of the tool's result.
        action_tokens: The position at which the model's action ends, or 0 if the turn has none.
        thinks: Whether `tokens.QUOTED_ACTION` follows the turn's first token.
    """

    output_tokens: int
    wait_s: float = 0.0
    payload_tokens: int = 1
    action_tokens: int = 0
    thinks: bool = False

    def mark_at(self, position):
        """Return the token at a position that counts from 1, or None if it is a word."""
        marks = dict(enumerate(tokens.QUOTED_ACTION, 2)) if self.thinks else {}
        marks |= {self.action_tokens - 1: tokens.ACTION_BEGIN, self.action_tokens: tokens.ACTION_END}
        return tokens.STOP if position >= self.output_tokens else marks.get(position)


@dataclass(frozen=True)
class Script:
    """What one sample of a prompt does, on the mocks and in the simulator alike."""

    turns: tuple[Turn, ...]
    start_s: float = 0.0
    reward: float = 0.0


@dataclass
class Job:
    """Everything that decides a run.

    Attributes:
        config: The experiment file, without the paths that `write` adds.
        scripts: For each prompt, one script for each sample.
        faults: Pairs of a tick and the fault that then happens; see `faults.py`.
        episode_faults: The faults that strike episodes at random.
        has_weight_versions: Whether the engines stamp their tokens, which older vLLM releases do not.
        reports_queue_time: Whether the engines report how long a request was queued.
        samples_copies: Whether the engines share one random stream, so that a group's first turns are copies.
        tokens_per_step: The tokens per engine step that the engines' metrics report. More than 1 means accepted
            drafts, which do not change the engines' speed.
        must_agree: Whether the simulator models all that the job does, so that both sides must agree.
        further_steps: By how many steps the user extends the finished run.
        mix: If set, `write` makes the workload a mix of two copies of itself, with these further keys. The source
            `early` has the first half of the scripts, and `late` the rest.
    """

    config: dict
    scripts: list[list[Script]]
    faults: list[tuple[int, str]] = field(default_factory=list)
    episode_faults: tuple[str, ...] = ()
    has_weight_versions: bool = True
    reports_queue_time: bool = False
    samples_copies: bool = False
    tokens_per_step: int = 1
    must_agree: bool = False
    further_steps: int = 0
    seed: int = 0
    mix: dict | None = None

    def get(self, key, default=None):
        """Return the value that the config gives a dotted key."""
        found = self.config
        for name in key.split("."):
            if not isinstance(found, dict) or name not in found:
                return default
            found = found[name]
        return found

    def set(self, settings):
        """Change the config by dotted keys, and return the job."""
        for key, value in settings.items():
            *sections, name = key.split(".")
            found = self.config
            for section in sections:
                found = found.setdefault(section, {})
            found[name] = copy.deepcopy(value)
        return self

    @property
    def is_playback(self):
        return self.get("executor.playback", False)

    def random_stream(self, trajectory_id):
        """Return the number that makes a trajectory's tokens differ from those of others."""
        return 0 if self.samples_copies else trajectory_id

    def is_long(self, prompt):
        """Return whether a prompt is longer than any context."""
        return "long_prompt" in self.episode_faults and prompt % 5 == 3

    def is_bad(self, prompt):
        """Return whether every engine fails on a prompt."""
        return "bad_prompt" in self.episode_faults and prompt % 5 == 1

    def prompt_text(self, prompt, task_seed=0):
        """Return a prompt's text. Every other long one is too large even to be tokenized."""
        long_length = most_characters(0) + 1 if prompt % 2 else 300
        length = long_length if self.is_long(prompt) else prompt % 4 * 15
        return f"{task_seed}.{prompt}.{'x' * length}:"

    def write(self, folder):
        """Write the experiment file and all that it names, and return its path."""
        folder.mkdir(parents=True, exist_ok=True)
        python = folder / "python"
        python.write_text('#!/bin/sh\necho \'{"package": "vllm", "version": "0.32.0"}\'\n')
        python.chmod(0o755)
        model = write_full_model(folder, MODEL)
        self.set({"executor.model_path": str(model), "executor.engines.python": str(python)})
        (folder / "task.py").write_text(_TASK_FILE)
        self._write_table(folder / "turns.csv", range(len(self.scripts)))
        config = self.config | ({"workload": self._write_mix(folder)} if self.mix else {})
        (folder / "job.yaml").write_text(json.dumps(config, indent=1))
        return folder / "job.yaml"

    def source_of(self, prompt):
        """Return the name of a prompt's data source."""
        if self.mix:
            return "early" if prompt < len(self.scripts) // 2 else "late"
        return "rare" if prompt % 3 == 2 else "common"

    def _write_mix(self, folder):
        mix = copy.deepcopy(self.mix) | {"kind": "mix"}
        for name, source in mix["sources"].items():
            prompts = [each for each in range(len(self.scripts)) if self.source_of(each) == name]
            self._write_table(folder / f"{name}.csv", prompts)
            source["workload"] = own = copy.deepcopy(self.config["workload"])
            own["environment"] |= {"first_task": prompts[0], "num_tasks": len(prompts)}
            own["simulated"]["path"] = f"{name}.csv"
        return mix

    def _write_table(self, path, prompts):
        path.write_text("\n".join([_COLUMNS, *self._rows(prompts)]) + "\n")

    def _rows(self, prompts):
        for prompt in prompts:
            for sample, script in enumerate(group := self.scripts[prompt]):
                context = 20 if self.is_long(prompt) else len(self.prompt_text(prompt))
                for number, turn in enumerate(script.turns):
                    ids = prompt * len(group) + sample, prompt, number
                    work = context, turn.output_tokens, "shell", turn.wait_s, script.start_s, script.reward
                    yield ",".join(map(str, (*ids, *work)))
                    context += turn.output_tokens + turn.payload_tokens

    def __str__(self):
        settings = {name: value for name, value in vars(self).items() if name != "scripts"}
        return "\n".join(f"{name}: {json.dumps(value)}" for name, value in settings.items())


def plain_job(scripts, settings=()):
    """Return an on-policy job on two replicas beside a trainer, changed by the dotted keys of `settings`."""
    group_size = len(scripts[0])
    config = {
        "name": "drawn",
        "hardware_config": "H100",
        "model_arch_config": MODEL,
        "cluster": {"num_nodes": 1, "gpus_per_node": 4},
        "train_gpus": 2,
        "total_steps": 4,
        "n_samples": group_size,
        "batch_size": 2 * group_size,
        "max_concurrent_rollouts": 2 * group_size,
        "max_head_offpolicyness": 0,
        "heterogeneous_rollout": {"max_model_len": 256, "instances": [{"tp": 1, "count": 2}]},
        "workload": {
            "kind": "environment",
            "shuffle": False,
            "environment": {"kind": ENVIRONMENT, "num_tasks": len(scripts)},
            "simulated": {"kind": "turns", "path": "turns.csv", "order": "file"},
        },
        "executor": {
            "launcher": "slurm",
            "metrics_period_s": 5,
            "sampling": {"max_new_tokens": 48},
            "engines": {"health_period_s": 10},
            "weight_sync": {"mode": "disk"},
            "checkpoint": {"interval_steps": 0},
            "trainer": {"grpo": {"max_empty_batches": 50}},
        },
    }
    return Job(config, scripts).set(dict(settings))
