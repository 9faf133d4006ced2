# pyright: standard
"""Descriptions of each RL framework's command-line, config and log formats."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

NOTHING: Final = "(?!)"
NUMBER: Final = r"(?:np\.\w+\(|tensor\(|')?(-?\d+\.?\d*(?:e[-+]?\d+)?)"

BATCH: Final = r"batch|bsz|prompts"
SAMPLES: Final = r"[._-]n$|[._-]n[._-]|samples|oversampl|group[_-]size|rollouts$|generations|repeat|votes"
RESPONSE: Final = r"response.*len|(new|completion|gen|output)[_-](len|tokens)|max[_-]tokens"
ALGORITHM: Final = r"estimator|algo(rithm)?([._-](name|type))?$"
MODEL: Final = r"model([._-](path|name|dir|id))?$|pretrain"
NODES: Final = r"nodes$|gpus|world[_-]size"
"""A regex for unknown keys that could set the cluster size. `BATCH` to `MODEL` do so for other properties."""


@dataclass(frozen=True, slots=True)
class Metrics:
    """The format of the metrics in a framework's training log.

    Attributes:
        names: For each metric that Libra reads, its possible names in the log. The first one present is used.
        training: Alternative lists of timers that sum to the training time. The first list whose first timer
            is logged is used.
        line: A regex for a console line of metrics, capturing the step number.
        pair: A regex for a name and value in such a line.
        prefixes: The prefixes that dashboards add to names.
        signs: Marker substrings for fast prefiltering. Every metrics line contains one.
        per_update: Whether a logged step is one optimizer step.
    """

    names: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    training: tuple[tuple[str, ...], ...] = ()
    line: str = NOTHING
    pair: str = rf"""['"]([\w/]+)['"]: {NUMBER}"""
    prefixes: tuple[str, ...] = ()
    signs: tuple[str, ...] = ()
    per_update: bool = False


@dataclass(frozen=True, slots=True)
class Dialect:
    """How an RL framework is launched and configured. All patterns are regular expressions."""

    title: str
    profile: str
    """The name of the cost model profile for this framework."""
    program: str
    """A regex for the training entry point in a command line."""
    harmless: str
    """A regex for config keys known not to affect speed or memory."""
    sizes: Mapping[str, str]
    """For each config key of the job's size, model or algorithm, a regex for unknown keys that could override it."""
    own_programs: str = ".*"
    """A regex for entry points known to use the framework's standard training loop."""
    choices: Mapping[str, str] = field(default_factory=dict)
    """For each config key that selects how rollout runs, a regex for the framework's built-in values."""
    mark: str = NOTHING
    """A regex for an argument unique to this framework, used to recognize custom entry points."""
    needs_mark: str = ".*"
    """A regex for a less distinctive argument, required if `mark` is absent and the entry point's name is generic."""
    yaml_mark: str = NOTHING
    """A regex for a key or base file name unique to this framework's YAML configs."""
    flags: bool = False
    """Whether settings are written as `--name value` rather than `name=value`."""
    underscores: bool = False
    """Whether hyphens in flag names are equivalent to underscores."""
    switches: bool = False
    """Whether boolean flags are set by their presence alone, and take no true or false value."""
    batch_per_gpu: bool = False
    """Whether the batch size is per GPU, so that the global batch grows with the cluster."""
    launcher_flags: tuple[str, ...] = ()
    """The launcher's flags, which precede the entry point, that count as job settings."""
    config_keys: tuple[str, ...] = ()
    """The argument that specifies a YAML config file, followed by those that specify its directory."""
    has_groups: bool = False
    """Whether arguments can select options from Hydra config groups."""
    own_configs: str = NOTHING
    """A regex for the framework's standard base configs, whose defaults are built into Libra."""
    inherits: bool = False
    """Whether a rewritten YAML config inherits from the original through `defaults`, instead of copying it."""
    open_sections: tuple[str, ...] = ()
    """The config sections whose keys need Hydra's `++` prefix, because the default config may lack them."""
    metrics: Metrics = Metrics()
