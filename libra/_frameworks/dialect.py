# pyright: standard
"""What tells a framework's files and logs from those of others, and how its settings are written."""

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
"""With those above it, the names by which an unknown key could set that property of a job."""


@dataclass(frozen=True, slots=True)
class Metrics:
    """A framework's log.

    names: for each figure of `Log`, its names; the first that a step has counts. training: stages that add up to
    training, where the first of them is logged. line: a console line of metrics, whose group is the step's number.
    pair: a name and its value in such a line. prefixes: what a dashboard puts before a name. signs: each such line
    holds one of these texts, which are far quicker to find. per_update: a logged step is one optimizer step.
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
    """How a framework is started and configured. All patterns are regular expressions."""

    title: str
    profile: str
    """The cost profile that prices it."""
    program: str
    """Matches the word of a command that starts training."""
    harmless: str
    """Found in each key that is known not to affect speed or memory."""
    sizes: Mapping[str, str]
    """For each key of the job's size, model or algorithm, what is found in an unknown key that could replace it."""
    own_programs: str = ".*"
    """Matches the programs that are known to step like the framework's own."""
    choices: Mapping[str, str] = field(default_factory=dict)
    """For each key that selects how rollout runs, matches the values that the framework itself has."""
    mark: str = NOTHING
    """Matches an argument that only this framework has, by which a program of the user's own is recognised."""
    needs_mark: str = ".*"
    """Where the program's name is too common to decide, matches a weaker argument that will do instead of `mark`."""
    yaml_mark: str = NOTHING
    """Matches a key, or the name of a base file, that only this framework's YAML files have."""
    flags: bool = False
    """Settings are `--name value`, and otherwise `name=value`."""
    underscores: bool = False
    """Within a flag's name, a hyphen stands for an underscore."""
    switches: bool = False
    """A flag without a value is given or not, and takes neither true nor false."""
    batch_per_gpu: bool = False
    """The batch is given for each GPU, so it grows with the cluster."""
    launcher_flags: tuple[str, ...] = ()
    """Flags before the program that are settings of the job."""
    config_keys: tuple[str, ...] = ()
    """The key that names a YAML file, and then those that name its folder."""
    has_groups: bool = False
    """An argument may choose a file of one of Hydra's groups."""
    own_configs: str = NOTHING
    """Matches the framework's own base files, whose defaults are built in."""
    inherits: bool = False
    """A changed YAML file names the original under `defaults`; otherwise it is a copy."""
    open_sections: tuple[str, ...] = ()
    """Hydra needs `++` for keys below these, which a default configuration may lack."""
    metrics: Metrics = Metrics()
