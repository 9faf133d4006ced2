"""A reader for AReaL's `rollout/VERSION/TASK.jsonl`, written by `WorkflowExecutor._dump_trajectory`."""

from collections import Counter
from typing import Any, Final

from libra.core.findings import Finding
from libra.system.tables.names import items_of, value_at
from libra.workloads.formats.messages import BadMessage, decoded, text_of
from libra.workloads.formats.rollouts.record import Rollout, Span, count_of, identity_of, turns_of_spans
from libra.workloads.formats.rollouts.text import Texts

NAME: Final = "dump of AReaL"
KEYS: Final = ("task_id", "seqlen", "prompt_len", "tail_version")
ALSO_READ: Final = ("prompt", "completion", "segments", "reward", "sample_idx")
HAS_BATCHES: Final = False
_MERGED_TURNS_REMARK: Final = Finding.warning(
    "merged_turns",
    "rollouts have several turns, which this dump does not separate, so they are played as one turn without tools",
)


def read(record: Any, texts: Texts) -> Rollout:
    """Parse one AReaL dump record into a rollout.

    AReaL assigns a new `task_id` whenever it reuses a prompt, so that id identifies the group, not the
    prompt.

    Raises:
        BadMessage: If the record is malformed.
    """
    prompt = value_at(record, "prompt")
    of_text = texts.turns(prompt, value_at(record, "completion") or "")
    num_tokens, prompt_tokens = (count_of(value_at(record, key), key) for key in ("seqlen", "prompt_len"))
    if prompt_tokens > num_tokens:
        raise BadMessage(f"prompt_len is {prompt_tokens}, but seqlen is only {num_tokens}")
    segments = [_span(each) for each in items_of(decoded(value_at(record, "segments")))]
    spans = segments or [(False, prompt_tokens), (True, num_tokens - prompt_tokens)]
    return Rollout(
        turns_of_spans(spans, of_text),
        is_counted=True,
        step=str(count_of(value_at(record, "tail_version"), "tail_version")),
        prompt=identity_of(prompt) if prompt else "",
        group=text_of(value_at(record, "task_id")),
        reward=value_at(record, "reward"),
        remarks=(_MERGED_TURNS_REMARK,) if len(of_text) > 1 and not segments else (),
    )


def _span(segment: Any) -> Span:
    role = value_at(segment, "role")
    if role not in ("prompt", "gen", "context"):
        raise BadMessage(f"a segment has the role {role!s:.40}, and not prompt, gen or context")
    return role == "gen", count_of(value_at(segment, "len"), "a segment's len")


class Attempts:
    """Separates the rollout groups that share a task id because an AReaL job was resumed.

    A resumed job restarts its task numbering and appends to the existing files.
    """

    def __init__(self) -> None:
        self._samples: dict[str, set[str]] = {}
        self._num_earlier = Counter[str]()

    def group_of(self, record: Any, task: str) -> str:
        """Return the record's group id. A repeated sample index within `task` starts a new group."""
        sample = text_of(value_at(record, "sample_idx"))
        samples = self._samples.setdefault(task, set())
        if sample and sample in samples:
            self._num_earlier[task] += 1
            samples.clear()
        samples.add(sample)
        return f"{task}#{self._num_earlier[task]}" if self._num_earlier[task] else task
