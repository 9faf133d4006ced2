"""A script that `advise` writes differs from the original only in the settings that it lists."""

import sim
from tests.support.advice import assert_only_changes, shrink_search

SCRIPT = """#!/bin/bash
source ./private.sh
DATA=${DATA:-/data/default.jsonl}
PLACEMENT="--actor-num-nodes 1 --actor-num-gpus-per-node 8 --colocate"
ray job submit -- python3 train.py $PLACEMENT \\
   --hf-checkpoint Qwen/Qwen3-4B --prompt-data $DATA --save ~/checkpoints \\
   --wandb-key $WANDB_KEY \\
   --num-rollout 20 --rollout-batch-size 8 --n-samples-per-prompt 4 --global-batch-size 32 \\
   --rollout-max-response-len 2048 --tensor-model-parallel-size 2 --use-dynamic-batch-size \\
   --max-tokens-per-gpu 4096 --rollout-num-gpus-per-engine 2 --sglang-mem-fraction-static 0.7
"""


def test_variables_stay_variables_and_a_sourced_key_is_in_no_file(tmp_path, monkeypatch):
    shrink_search(monkeypatch, 2000, is_rough=True, with_executor=False)
    (script := tmp_path / "run.sh").write_text(SCRIPT)
    (tmp_path / "private.sh").write_text("WANDB_KEY=made-up-key-123\n")
    advice = sim.advise(script, mean_response_tokens=500, max_staleness=1, out=tmp_path / "advice")
    written = [each for each in advice.options if each.file]
    assert any("remove --colocate" in each.changes for each in written)
    for option in written:
        assert_only_changes(script, advice.folder / option.file, option.changes)
    texts = [advice.to_json(), str(advice), *(each.read_text() for each in advice.folder.iterdir())]
    assert not any("made-up-key-123" in text for text in texts)
