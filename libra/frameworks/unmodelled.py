"""The features of other frameworks' jobs that Libra does not model, and how each may change a step's time."""

from collections.abc import Iterable
from enum import Enum, Flag, auto

from libra.core.findings import Finding, with_code


class Effect(Flag):
    """The directions in which a feature may change a step's time by much."""

    MINOR = 0
    SLOWER = auto()
    FASTER = auto()
    EITHER = SLOWER | FASTER


class Topic(Enum):
    """A feature that is not modelled. A member's name is the code of its findings.

    Attributes:
        label: What the user reads.
        takes_memory: Whether it uses GPU memory that the estimate leaves out.
    """

    CHECKPOINTS = "checkpoints", Effect.MINOR
    CRITIC_LORA = "LoRA in the critic", Effect.MINOR
    DATA_PLANE = "the data plane", Effect.MINOR
    DEEPEP = "DeepEP", Effect.MINOR
    ENGINE_OPTIONS = "engine options", Effect.MINOR
    EVALUATION = "evaluation", Effect.MINOR
    FUSED_KERNELS = "fused kernels", Effect.MINOR
    INTERLEAVED_PIPELINES = "interleaved pipelines", Effect.MINOR
    RESUMING = "the job resumes", Effect.MINOR
    LOADING_OPTIONS = "kernel, sharding and loading options", Effect.MINOR
    MTP = "multi-token prediction", Effect.MINOR, True
    OPTIMIZER_OPTIONS = "kernel and optimizer options", Effect.MINOR
    OVERLAP_OPTIONS = "kernel and overlap options", Effect.MINOR
    PARTIAL_SHARDING = "partial FSDP sharding", Effect.MINOR
    ROUTING_REPLAY = "routing replay", Effect.MINOR
    STAGE_OFFLOADING = "offloading between stages", Effect.MINOR
    UNEVEN_PIPELINES = "interleaved or uneven pipelines", Effect.MINOR
    VALIDATION = "validation", Effect.MINOR

    DETERMINISTIC_KERNELS = "deterministic kernels", Effect.SLOWER
    IMAGES = "images", Effect.SLOWER, True
    PASS_OFFLOADING = "offloading between passes", Effect.SLOWER
    PROFILING = "profiling", Effect.SLOWER
    QUANTISED_TRAINING = "quantisation-aware training", Effect.SLOWER
    QUANTISED_WEIGHTS = "quantised weights", Effect.SLOWER, True
    REMAX = "a second rollout for the baseline of remax", Effect.SLOWER
    REWARD_ENGINES = "a reward model on engines of its own", Effect.SLOWER
    REWARD_MODEL = "a reward model", Effect.SLOWER, True
    REWARD_SERVER = "a reward model on a server", Effect.SLOWER
    SANDBOX_SCORING = "tools that score in a sandbox", Effect.SLOWER
    TEACHER = "a teacher", Effect.SLOWER, True
    TOOL_TIMES = "tools and their time", Effect.SLOWER
    TRANSFORMERS = "transformers' generation", Effect.SLOWER
    TRL_COSTS = "TRL's own costs, which no run has checked", Effect.SLOWER

    DYNAMIC_SCHEDULING = "dynamic scheduling", Effect.FASTER
    INT4_WEIGHTS = "INT4 weights", Effect.FASTER
    LORA = "LoRA", Effect.FASTER, True
    PARTIAL_ROLLOUTS = "partial rollouts", Effect.FASTER
    SHARED_PROMPTS = "shared prompts", Effect.FASTER
    SKIPPED_ROLLOUTS = "skipped rollouts", Effect.FASTER
    SKIPPED_STAGES = "skipped stages", Effect.FASTER

    DYNAMIC_SAMPLING = "dynamic sampling, taken to keep half", Effect.EITHER
    FIXED_LENGTH = "a fixed response length", Effect.EITHER
    FROZEN_LAYERS = "frozen or removed layers", Effect.EITHER
    LAUNCH_BLOCKING = "CUDA_LAUNCH_BLOCKING", Effect.EITHER
    NEMO_COSTS = "NeMo RL's own costs", Effect.EITHER
    NPUS = "NPUs", Effect.EITHER
    OTHER_FILE = "settings in another file", Effect.EITHER
    OTHER_LIMIT = "another response limit", Effect.EITHER
    OTHER_PRECISIONS = "other precisions", Effect.EITHER
    OTHER_SHAPE = "another shape of the model", Effect.EITHER
    OTHER_TRANSPORT = "another weight transport", Effect.EITHER
    OVER_SAMPLING = "over-sampling", Effect.EITHER
    OWN_ENGINE_OPTION = "an engine's option", Effect.EITHER
    SEPARATE_PREFILL = "separate prefill", Effect.EITHER
    SINGLE_CONTROLLER = "the single controller's pipeline", Effect.EITHER
    SPECULATIVE_DECODING = "speculative decoding", Effect.EITHER, True
    UNKNOWN_CODE = "code that an unknown key switches on", Effect.EITHER
    UNKNOWN_MODEL = "the model's own shape", Effect.EITHER

    def __init__(self, label: str, effect: Effect, takes_memory: bool = False) -> None:
        self.label, self.effect, self.takes_memory = label, effect, takes_memory

    def finding(self, cause: str = "") -> Finding:
        """Return a finding that a job has this feature, which names the setting or other `cause` in brackets."""
        return Finding.note(self.name, f"{self.label} ({cause})" if cause else self.label)

    def is_in(self, messages: Iterable[str]) -> bool:
        """Return whether one of the messages is a finding about this feature."""
        return bool(with_code(messages, self.name))


def topic_of(finding: Finding) -> Topic:
    """Return the feature from which `Topic.finding` built a finding."""
    return Topic[finding.code]
