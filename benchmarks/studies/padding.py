"""How many of the tokens that the trainer computes are padding, on the presets' lengths.

python -m benchmarks.studies.padding
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from executor.trainer.packing import Packer
from libra.planner.history import sizes_of
from libra.workloads.opening import open_workload
from libra.workloads.preset import preset_names
from libra.workloads.synthetic import PresetWorkload

BATCH_SIZE: Final = 192
_ATTENTION_TOKENS: Final = 72_000.0
"""Of Qwen3-14B."""
LAYOUTS: Final = {
    "TP 4 x DP 2": Packer(32768, dp_size=2, sequence_shards=4, attention_tokens=_ATTENTION_TOKENS),
    "PP 8 x DP 2": Packer(32768, dp_size=2, pp_size=8, attention_tokens=_ATTENTION_TOKENS),
    "TP 2 x CP 4 x DP 4": Packer(
        32768, dp_size=4, cp_size=4, sequence_shards=2, attention_tokens=_ATTENTION_TOKENS
    ),
}


class Found(NamedTuple):
    """padding: its share of all computed tokens. imbalance: the busiest DP rank's work over the mean, less 1."""

    padding: float
    imbalance: float


def preset_lengths(preset: str) -> list[int]:
    """Those of one batch."""
    source = open_workload(
        PresetWorkload(preset=preset, num_prompts=BATCH_SIZE), seed=0, n_samples=8, base_dir=Path()
    )
    return sizes_of(source, BATCH_SIZE).context_tokens.tolist()


def measure(lengths: Sequence[int], packer: Packer) -> Found:
    """Of one batch."""
    by_rank = [
        [size for rows in rank for size in packer.padded_lengths([lengths[i] for i in rows])]
        for rank in packer.deal(lengths)
    ]
    work = [sum(size * (1 + size / packer.attention_tokens) for size in sizes) for sizes in by_rank]
    return Found(1 - sum(lengths) / sum(map(sum, by_rank)), max(work) * len(work) / sum(work) - 1)


def main() -> None:
    """Print a row for each preset and layout, beside padding every trajectory to the batch's longest."""
    print(f"{'preset':18}{'layout':20}{'padding':>9}{'imbalance':>11}{'unpacked':>10}")
    for preset in preset_names():
        lengths = preset_lengths(preset)
        unpacked = 1 - sum(lengths) / (len(lengths) * max(lengths))
        for name, packer in LAYOUTS.items():
            found = measure(lengths, packer)
            print(f"{preset:18}{name:20}{found.padding:9.2%}{found.imbalance:11.2%}{unpacked:10.0%}")


if __name__ == "__main__":
    main()
