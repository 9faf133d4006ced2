"""Static parsing and editing of the arguments that a Python program passes to TRL's classes.

The program is never executed.
"""

import ast
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from libra.config.trl import SETTINGS
from libra.frameworks.files import read_text
from libra.frameworks.settings import Changes, Entry, Settings
from libra.frameworks.shell_expansion import Span, Word, edited
from sim.advice.readers.forks import parse_python, trainer_files
from sim.advice.readers.python_values import REST, Fields, Open, Values, left_open

TRAINER_KEY: Final = "--trainer_class"
"""A Libra-only `--set` key that says which TRL trainer an unknown trainer class behaves like."""
TRAINERS: Final = ("GRPOTrainer", "AsyncGRPOTrainer")
UNDECIDED: Final = "?"
_CONFIGS: Final = ("GRPOConfig", "AsyncGRPOConfig")
SIZES: Final = (
    *("num_generations", "per_device_train_batch_size", "gradient_accumulation_steps"),
    *("max_completion_length", "max_steps", "use_vllm"),
)
"""The key settings that the user is asked for if unanalyzable code could set any config field."""
_LORA_KEYS: Final = {"r": "lora_r", "lora_alpha": "lora_alpha", "target_modules": "lora_target_modules"}
_UNSLOTH_KEYS: Final = {"fast_inference": "use_vllm", "gpu_memory_utilization": "vllm_gpu_memory_utilization"}
_LOADING: Final = {"load_in_4bit", "load_in_8bit", "quantization_config", "num_hidden_layers"}
_SCORERS: Final = r"\w+Classification.from_pretrained|transformers.pipeline|SentenceTransformer|CrossEncoder"
_JUDGES: Final = r"\w*(Model|For[A-Z])\w*.from_pretrained|vllm.LLM|\w*OpenAI|\w*Anthropic|trl\.\S*Judge"
_NON_FUNCTION_NAMES: Final = r"^$|^(os|sys)\.|[Mm]odel|\.(judge|rm|[A-Z_]+)$"
"""A regex for names that are assumed not to be reward functions."""
_REWARD: Final = "reward_model_name_or_path"
_MODEL: Final = "model_name_or_path"
_TURNS: Final = "max_tool_calling_iterations"
_WHY: Final = {_TURNS: "has tools", _REWARD: "may score with a second model (answer with its name, or none)"}
_LAUNCHER: Final = r"^[^-]|proc|nodes|gpus|machines|config_file|turns"
"""A regex for command-line keys that apply even if the program hard-codes its config."""


class Program:
    """A statically analyzed TRL training script, with its command-line arguments.

    Attributes:
        has_config: Whether the script constructs a trainer config such as `GRPOConfig`.
    """

    def __init__(self, path: Path | None, command: Sequence[str] = ()) -> None:
        self._path, self._values = path, Values(parse_python(path), command)
        self._configs = self._values.calls(r"\w*(GRPO|RLOO|PPO)\w*Config")
        self._trainers = self._values.calls(r"(?!SFT|DPO|Reward)\w+Trainer|trainer_cl\w+")
        calls = self._values.calls("train")
        self._trains = [each for each in calls if re.search(r"(?<!\bmodel)\.train$", ast.unparse(each.func))]
        self._stores = {each.attr: each for each in self._values.attributes if type(each.ctx) is ast.Store}
        self.has_config, self.warnings = bool(self._configs), list[str]()

    @property
    def has_arguments(self) -> bool:
        """Whether the program hard-codes a single trainer config, so that TRL's command-line flags do not apply."""
        return len(self._configs) == 1 and REST not in self._values.keywords(self._configs[0])

    def put_settings(self, settings: Settings, model_key: str) -> None:
        """Add the values found in the program's code to `settings`.

        A value that cannot be determined statically is marked missing, so the user is asked for it when
        needed.
        """
        if self.has_arguments:
            for key in [key for key in settings.entries if not re.search(_LAUNCHER, key)]:
                del settings.entries[key]
        readings = [self._read(each, {key[2:] for key in settings.entries}) for each in self._trainers]
        if self._configs and not readings:  # The trainer is constructed in another file.
            readings = [dict.fromkeys((*SIZES, _MODEL, "use_peft"), left_open(self._configs[0]))]
        for name in dict.fromkeys(name for each in readings for name in each):
            nodes = [each[name] for each in readings if name in each]
            values = [self._values.value(each) for each in nodes]
            value = values[0] if values == values[:1] * len(readings) else left_open(nodes[-1])
            place = f"{self._path}:{getattr(value if isinstance(value, Open) else nodes[0], 'lineno', 1)}"
            why = (
                "may train more than once" if nodes[0] in self._trains else _WHY.get(name, f"computes {name}")
            )
            missing = f"{place}: the program {why}" if isinstance(value, Open) else ""
            key = model_key if name == _MODEL else f"--{name}"
            # A reward model named on the command line takes precedence.
            if name != _REWARD or key not in settings:
                settings.entries[key] = Entry(
                    Word(UNDECIDED if missing else str(value), place, missing=missing)
                )
        self._put_class(settings)

    def _put_class(self, settings: Settings) -> None:
        """Record in `settings` that the trainer class is asynchronous or unrecognized, if so.

        A class is unrecognized unless it is one of TRL's GRPO classes or is defined in a file that the
        program imports.
        """
        text, *sources = [*map(read_text, trainer_files(self._path))] or [""]
        calls = [*self._trainers, *self._configs]
        names = {self._values.name(each.func).rpartition(".")[2] or TRAINERS[0]: each for each in calls}
        if calls and re.search(r"(?m)^\s*(from|import) unsloth", text):
            names["Unsloth's trainer"] = calls[0]  # Importing Unsloth replaces TRL's trainer.
        known = [*TRAINERS, *_CONFIGS, *re.findall(r"(?m)^class (\w+)", "\n".join(sources))]
        for name, call in names.items():
            if name not in known:
                place = f"{self._path}:{call.lineno}"
                missing = f"{place}: {name} is not known; it may step like {' or '.join(TRAINERS)}"
                settings.put(TRAINER_KEY, Word(name, place, missing=missing))
                return
        if re.search(r"\bAsyncGRPO", " ".join(names) or text):
            settings.put(TRAINER_KEY, Word(TRAINERS[1], str(self._path)))

    def _read(self, trainer: ast.Call, given: set[str]) -> Fields:
        """Return the settings passed to one trainer constructor, keyed by TRL flag name.

        Args:
            given: The flags already set on the command line.
        """
        arguments: Fields = dict(zip(("model", "reward_funcs", "args"), trainer.args, strict=False))
        arguments |= self._values.keywords(trainer)
        config = arguments.get("args") or arguments.get(REST)
        found, made = (self._values.fields(config), self._values.origin(config)) if config else ({}, None)
        is_parsed = not self.has_config and bool(self._values.calls("TrlParser|HfArgumentParser"))
        # Other code receives the trainer, or sets one of its sizes.
        for each in self._values.changes(trainer):
            if isinstance(each, ast.Call) or getattr(each, "attr", "") in SIZES:
                found = dict.fromkeys([*found, REST], left_open(each))
        if rest := found.pop(REST, None):
            is_command = is_parsed and isinstance(made, ast.Name)
            found = {name: rest for name in SIZES if not is_command and name not in given} | found
            if not (is_command and rest.lineno == getattr(made, "lineno", 0)):
                self.warnings += [f"{self._path}:{rest.lineno}: what this line may set is not seen (--set)"]
        for name in arguments.keys() & {"tools", "environment_factory"} if _TURNS not in given else ():
            found.setdefault(_TURNS, left_open(arguments[name]))
        found |= self._training(has_steps="max_steps" in {*found, *given})
        found |= self._policy(arguments, trainer, is_parsed=is_parsed) | self._unpriced(arguments)
        return found | self._overridden(given) if is_parsed else found

    def _training(self, *, has_steps: bool) -> Fields:
        """Return the checkpoint arguments, such as `resume_from_checkpoint`, of the program's `train()` calls.

        If `max_steps` is set (`has_steps`) but `train()` may run repeatedly, also return `max_steps` as
        unknown.
        """
        given = [self._values.keywords(each) for each in self._trains]
        found = {name: value for each in given for name, value in each.items() if name.startswith("resume")}
        starts = [each for each in self._trains if "resume_from_checkpoint=True" not in ast.unparse(each)]
        repeats = len(starts) > 1 or any(map(self._values.may_repeat, self._trains))
        return found | ({"max_steps": self._trains[-1]} if has_steps and repeats else {})

    def _non_function_rewards(self, reward: ast.AST) -> list[ast.AST]:
        """Return the AST nodes suggesting that a reward argument contains more than plain functions."""
        values = self._values
        match made := values.origin(reward):
            case ast.List(parts) | ast.Tuple(parts) | ast.Dict(_, parts):
                return values.changes(made) or [
                    each for part in parts for each in self._non_function_rewards(part)
                ]
            case ast.ListComp(ast.Subscript(registry)):
                return values.changes(made) or self._non_function_rewards(registry)
            case ast.Call(maker) if "." in values.name(maker) or type(values.origin(maker)) is ast.ClassDef:
                return self._non_function_rewards(maker)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef() | ast.Lambda():
                return []
            case _:
                return [reward] if re.search(_NON_FUNCTION_NAMES, values.name(made)) else []

    def _unpriced(self, arguments: Fields) -> Fields:
        """Find signs that the program uses a reward model or freezes weights, which Libra does not model.

        The result maps a setting name to an AST node. A reward given as a string counts, since TRL loads it
        as a model.
        """
        values = self._values
        suspect_rewards = self._non_function_rewards(
            arguments.get("reward_funcs") or arguments.get(REST) or ast.List([])
        )
        models = [each for each in suspect_rewards if isinstance(values.value(each), str)]
        models += [ast.Constant("a model", lineno=each.lineno) for each in values.calls(_SCORERS)]
        frozen = filter(None, (*values.calls("requires_grad_"), self._stores.get("requires_grad")))
        signs = {_REWARD: [*models, *map(left_open, suspect_rewards)], "requires_grad": [*frozen]}
        return {name: nodes[0] for name, nodes in signs.items() if nodes}

    def _overridden(self, given: set[str]) -> Fields:
        """Find the TRL settings that the program may override, and map each to an unknown value.

        These are the settings that it assigns to, or declares with its own default. A default is ignored if
        the flag is in `given`.
        """
        names = {*SETTINGS, *SIZES, *_LORA_KEYS.values(), _MODEL, "use_peft"}
        targets = (each.target for each in self._values.nodes if isinstance(each, ast.AnnAssign))
        found: Fields = {
            each.id: each for each in targets if isinstance(each, ast.Name) and each.id not in given
        }
        return {name: left_open(each) for name, each in (found | self._stores).items() if name in names}

    def _policy(self, arguments: Fields, trainer: ast.Call, *, is_parsed: bool) -> Fields:
        """Return the policy model and LoRA settings found in the program.

        If the program parses TRL's flags (`is_parsed`), values that come from those flags are omitted.
        """
        values, found = self._values, dict[str, Any]()
        constant = partial(ast.Constant, lineno=trainer.lineno)
        for loading in map(values.keywords, loads := values.calls(r"\w*Model\w*.from_pretrained")):
            found |= {key: loading[name] for name, key in _UNSLOTH_KEYS.items() if name in loading}
            found |= {"vllm_mode": constant("colocate")} if "fast_inference" in loading else {}
        model: Any = values.origin(arguments.get("model") or left_open(trainer))
        wraps = values.calls(r"get_peft_model|(add|load|inject)_adapter\w*|\w*PeftModel\w*.from_pretrained")
        # Unknown code may add the adapter.
        wraps += [] if values.name(trainer.func) else values.calls("LoraConfig")
        adapter = arguments.get("peft_config") or arguments.get(REST) or constant(None)
        wrappers = values.calls(r"get_peft_model|prepare_model_for_kbit_training|to|cuda")
        while model in wrappers:
            wrappers.remove(model)
            if model in wraps and values.value(adapter) is None:
                wraps.remove(model)
                adapter = next(iter(model.args[1:]), values.keywords(model).get("peft_config", model))
            is_method = getattr(model.func, "attr", "") in ("to", "cuda")
            model = values.origin(model.func.value if is_method else next(iter(model.args), left_open(model)))
        for load in values.calls(_JUDGES):  # A model loaded from `output_dir` is the trained policy.
            if load is not model and "output_dir" not in ast.unparse(load):
                found[_REWARD] = left_open(load)
        if model in loads:
            loading = values.keywords(model)
            found |= {name: loading[name] for name in loading.keys() & _LOADING}
            named = loading.get("pretrained_model_name_or_path") or loading.get("model_name", model)
            model = values.origin(next(iter(model.args), named))
        elif not (is_parsed or isinstance(values.value(model), str)):
            wraps.append(model)
        if not (is_parsed and (isinstance(model, ast.Call) or getattr(model, "attr", "") == _MODEL)):
            found[_MODEL] = model
        adapter = left_open(wraps[0]) if wraps else adapter
        if values.value(adapter) is None:
            return found | {"use_peft": constant(False)}
        if is_parsed and values.origin(adapter) in values.calls("get_peft_config"):
            return found
        is_unsloth = adapter in values.calls("get_peft_model")  # Unsloth takes the LoRA settings directly.
        lora = values.keywords(adapter) if is_unsloth else values.fields(adapter)
        usual = {"lora_r": 8, "lora_alpha": 8, "lora_target_modules": None, "use_peft": True}
        found |= {key: lora.get(REST, constant(value)) for key, value in usual.items()}
        return found | {key: lora[name] for name, key in _LORA_KEYS.items() if name in lora}

    def rewritten(self, changes: Changes) -> str | None:
        """Return the program's source with the changes applied to its config constructor call.

        Return None unless a single call determines all the changed values.
        """
        assert self._path is not None
        content, call = read_text(self._path).encode("utf-8", "surrogateescape"), self._configs[0]
        lines, arguments = content.split(b"\n"), self._values.fields(call)
        nodes = [arguments.get(key[2:], arguments.get(REST)) for key in changes]
        if not self.has_arguments or Open in map(type, nodes):
            return None

        def offset(line: int | None, column: int | None) -> int:
            return sum(len(each) + 1 for each in lines[: (line or 1) - 1]) + (column or 0)

        last = max([call.func, *call.args, *call.keywords], key=lambda each: (each.lineno, each.col_offset))
        end = offset(last.end_lineno, last.end_col_offset)
        end = content.index(b"(", end) + 1 if last is call.func else end
        edits, added = list[tuple[Span, str]](), list[str]()
        for key, text in changes.items():
            if (node := arguments.get(key[2:])) is not None:
                span = offset(node.lineno, node.col_offset), offset(node.end_lineno, node.end_col_offset)
                edits.append((span, literal(text)))
            else:
                added.append(f"{key[2:]}={literal(text)}")
        edits.append(((end, end), ", ".join([""] * (bool(added) and last is not call.func) + added)))
        return edited(read_text(self._path), edits)


def literal(text: str | None) -> str:
    """Format a command-line flag's value as a Python literal."""
    text = "None" if text is None else {"true": "True", "false": "False", "": "True"}.get(text.lower(), text)
    return text if re.fullmatch(r"True|False|None|-?[\d.]+(e-?\d+)?", text) else repr(text)
