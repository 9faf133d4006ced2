"""Parsing and editing of the vLLM and SGLang options that limit or disable CUDA graphs, in any RL framework."""

import re
from dataclasses import replace
from typing import Final

from libra.frameworks.job import Engines
from libra.frameworks.settings import Changes, Settings

_LISTS: Final = r"(cuda.graph.bs|cuda_?graph_(capture_)?sizes)$"
_LARGEST: Final = r"(cuda.graph.max.bs(.decode)?|max_cudagraph_capture_size)$"
_SWITCHES: Final = r"(disable.cuda.graph|(vllm|vllm_kwargs)\.enforce_eager)$"


def _keys(settings: Settings, engines: Engines, pattern: str) -> list[str]:
    """Return the CUDA graph config keys that match `pattern` and apply to this engine (vLLM or SGLang)."""
    found = (key for key in settings.entries if "graph" in key or "eager" in key)
    return [key for key in found if re.search(pattern, key) and ("sglang" in key) == engines.is_sglang]


def _disabling(settings: Settings, engines: Engines) -> list[str]:
    modes = _keys(settings, engines, "cudagraph_mode$")
    off = [key for key in modes if settings.entries[key].value.text.strip("'\"") in ("NONE", "0")]
    return off + [key for key in _keys(settings, engines, _SWITCHES) if settings.is_on(key)]


def with_graphs(engines: Engines, settings: Settings) -> Engines:
    """Return a copy of `engines` with the CUDA graph options in `settings` applied.

    A list of capture sizes overrides a maximum size. Unparsable values are ignored, and their keys are not
    marked as read.
    """
    limit, disabling = 0, _disabling(settings, engines)
    keys = _keys(settings, engines, _LARGEST) + _keys(settings, engines, _LISTS)
    for key in keys:
        text = settings.peek(key)
        if re.fullmatch(r"(\d{1,6}\b|[\s,\[\]()'\"]|\$\(seq)+", text):
            limit, settings.used[key] = max(map(int, re.findall(r"\d+", text)), default=0), text
    settings.used |= {key: settings.entries[key].value.text for key in disabling}
    settings.asked.update(disabling)
    return replace(engines, graph_limit=limit, eager=engines.eager or bool(disabling))


def graph_changes(settings: Settings, given: Engines, wanted: Engines, limit_key: str = "") -> Changes:
    """Return the config changes that switch the CUDA graph options from `given` to `wanted`.

    Args:
        limit_key: The key for SGLang's largest captured batch size.
    """
    keys = _disabling(settings, given) if given.eager and not wanted.eager else []
    if wanted.graph_limit != given.graph_limit:
        keys += _keys(settings, given, f"{_LARGEST}|{_LISTS}")
    found: Changes = {key: None if key.startswith("--") else "null" for key in keys}
    if wanted.graph_limit not in (0, given.graph_limit):
        found[limit_key] = str(wanted.graph_limit)
    return found
