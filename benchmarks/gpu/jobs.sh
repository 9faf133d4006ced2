#!/usr/bin/env bash
# Run the measurements of docs/studies/h200.md, and more, unattended on one H200. The limits are in seconds, and
# LIMIT_FACTOR, a whole number, multiplies them for a slower host.
#
#   PY=.venv-gpu/bin/python bash benchmarks/gpu/jobs.sh OUT [JOB...]
#
# Without names, all jobs run in the order below. Each keeps its files in OUT, and a failure does not stop the next.
# MODEL names a folder with SmolLM2 on a host without the hub. The trl jobs need trl, and liger-kernel for their goal.
# If Liger is missing or fails they run without it, and say so in their last lines and in trl.json.
set -u
unset PYTHONDONTWRITEBYTECODE  # On a host whose packages lack bytecode, every process would compile them again.
JOBS=(kernels ablation gradients cp moerank e2e4 trl4 e2eagent trlagent onesplit triton layouts wave join train policy
  admission choices spec selftest chunks draft e2etail fp8tail trltail lora moe trltiny e2elora trllora e2e06 trl06 fleet
  readme bare4 fp8train fp8resume)
LIMIT_FACTOR=${LIMIT_FACTOR:-1}
PY=${PY:-python}
[[ $PY != */* || $PY == /* ]] || PY=$PWD/$PY
HUB_ID=HuggingFaceTB/SmolLM2-135M-Instruct
MODEL=${MODEL:-$HUB_ID}
ROLLOUT=heterogeneous_rollout
FP8=(--set "$ROLLOUT.engine.kv_cache_dtype=fp8" --set "$ROLLOUT.engine.quantization=fp8")
LORA=(--set 'trainer.lora={rank: 16, alpha: 32}')
LITTLE_MEMORY=(--set "$ROLLOUT.gpu_memory_utilization=0.05")
SMALL=("${LITTLE_MEMORY[@]}" --set executor.engines.kv_cache_memory_bytes=536870912
  --set "$ROLLOUT.engine.enforce_eager=true")

limited() {  # LIMIT NAME COMMAND...
  local limit=$(($1 * LIMIT_FACTOR)) name=$2 begun=$SECONDS status=0
  shift 2
  timeout -k 8 "$limit" "$@" >>"$OUT/$name.log" 2>&1 || status=$?
  ((status == 0)) || echo "$name" >>"$OUT/failed"
  echo "== $name: status $status after $((SECONDS - begun)) s"
  tr '\r' '\n' <"$OUT/$name.log" | grep -v '^$' | tail -n "${TAIL:-7}"
}

phase() {  # LIMIT NAME PHASE OPTIONS...
  limited $(($1 + 35)) "$2" "$PY" -m benchmarks.gpu --out "$OUT/$2" --phase-limit $(($1 * LIMIT_FACTOR)) \
    --phases "${@:3}"
}

train() {  # NAME OPTIONS...: `make train`, whose goal is a held-out reward of 0.9
  TAIL=3 limited 290 "$1" "$PY" -m executor run experiments/train/lookup_gpu.yaml --out "$OUT/$1" \
    --set "executor.model_path=$MODEL" "${@:2}"
  [[ ! -f $OUT/$1/eval.jsonl ]] || echo "$1 $(cut -c1-56 "$OUT/$1/eval.jsonl" | tr '\n' ' ')"
}

shared_gpu() { TAIL=2 phase 230 "$1" multi "${LITTLE_MEMORY[@]}" "${@:2}"; }

of_trainer() { TAIL=20 limited 200 "$1" "$PY" -m "benchmarks.gpu.trainer.$2" --out "$OUT/$1.json" "${@:3}"; }
job_kernels() { of_trainer kernels kernels; }  # These five need no vLLM.
job_ablation() { of_trainer ablation ablation; }
job_gradients() { of_trainer gradients gradients; }
job_cp() { of_trainer cp cp_attention; }
job_moerank() { of_trainer moerank one_rank moe; }

job_layouts() {  # It needs no vLLM.
  for check in dp2 pp2 fsdp2; do TAIL=2 phase 240 $check multi --model-shape qwen3-0.6b --checks $check & done
  wait
}

# Only engines that never sleep may share the GPU: vLLM asserts that its free memory does not fall during a sleep.
job_wave() {
  local two=(--checks sync --set train_gpus=2 --set "$ROLLOUT.instances=[{tp: 1}]")
  local -x OMP_NUM_THREADS=2
  shared_gpu sync --checks sync --model-shape qwen3-0.6b &
  shared_gpu swap --checks swap &
  shared_gpu run_pp2 "${two[@]}" --set trainer.train_pp_size=2 &
  shared_gpu run_fsdp2 "${two[@]}" --set trainer.fsdp=true &
  wait
}
job_join() { shared_gpu join --checks join; }  # a loan, for which an engine sleeps

job_train() {
  train train
  echo "memory left in use: $(nvidia-smi --query-gpu=memory.used --format=csv,noheader)" | tee "$OUT/left.txt"
  pgrep -af 'VLLM::|-m (executor|vllm)' | tee -a "$OUT/left.txt"
}
job_lora() {
  train lora "${SMALL[@]}" --set trainer.lora.rank=4 --set trainer.lora.alpha=32 \
    --set executor.trainer.optimizer.lr=2.0e-4
}
job_moe() {
  limited 60 model-moe "$PY" -m executor.testing.tiny_model "$OUT/model-moe" --num-experts 8 --initializer-range 0.1
  limited 240 moe "$PY" -m executor run experiments/executor_cipher_cpu.yaml --out "$OUT/moe" "${SMALL[@]}" \
    --set "executor.model_path=$OUT/model-moe" --set "model_arch_config=$OUT/model-moe" \
    --set hardware_config=H200 --set cluster.gpus_per_node=1 \
    --set train_gpus=1 --set colocate=true --set max_head_offpolicyness=0 --set "$ROLLOUT.instances=[{tp: 1}]" \
    --set executor.engines.dtype=bfloat16 --set executor.trainer.dtype=bfloat16 \
    --set executor.weight_sync.mode=direct --set total_steps=12
}
job_trltiny() { phase 130 trltiny trl --long-tail --trl-micro-batch-size 1 4; }

# The goal is the ratio in benchmarks/data/h200/whole_run/policy_prediction.json, within 15 %.
job_policy() { phase 400 policy policy --model-shape qwen3-4b; }
job_admission() { phase 480 admission admission --model-shape qwen3-4b; }  # The goal is the gain within 15 %.
job_choices() { TAIL=12 phase 780 choices choices --model-shape qwen3-4b; }  # The goal is each ratio within 15 %.
job_chunks() { phase 400 chunks chunks --model-shape qwen3-4b; }  # The goal is each slowdown within 15 %.
job_selftest() { TAIL=30 limited 600 selftest "$PY" -m executor selftest --out "$OUT/selftest"; }

# Each trl job is compared with the e2e job before it. The goal is 1.5 times TRL's throughput.
job_e2e4() { phase 270 4b e2e --model-shape qwen3-4b; }
job_trl4() { TAIL=12 phase 360 4b trl --model-shape qwen3-4b --trl-micro-batch-size 8 16; }
job_e2eagent() { phase 420 agent e2e --agent --model-shape qwen3-4b; }  # The goal is the predicted step within 15 %.
job_trlagent() { TAIL=12 phase 555 agent trl --agent --model-shape qwen3-4b --trl-micro-batch-size 1 2; }
job_e2etail() { phase 330 tail e2e --long-tail --model-shape qwen3-4b; }
job_trltail() { TAIL=12 phase 420 tail trl --long-tail --model-shape qwen3-4b --trl-sleep --trl-micro-batch-size 1 4; }
job_e2elora() { phase 240 lora4 e2e --model-shape qwen3-4b "${LORA[@]}"; }
job_trllora() { TAIL=12 phase 260 lora4 trl --model-shape qwen3-4b "${LORA[@]}" --trl-micro-batch-size 8 4; }
job_e2e06() { phase 200 06b e2e --model-shape qwen3-0.6b; }
job_trl06() { TAIL=12 phase 200 06b trl --model-shape qwen3-0.6b --trl-micro-batch-size 32 16; }
job_fleet() { phase 330 fleet fleet --model-shape qwen3-0.6b; }
job_bare4() { phase 160 4b bare --model-shape qwen3-4b; }  # The goal is a rollout at 0.95 of bare vLLM.

# e2e4 with other kernels for the attention of decode steps. Compare their rollout_s with that of e2e4.
# With further arguments, the memory plan would let the engine sleep.
attention() {
  phase 270 "$1" e2e --model-shape qwen3-4b --set colocated_engines=pause --set "executor.engines.extra_args=['$2']"
}
job_onesplit() { attention onesplit --attention-config.flash_attn_max_num_splits_for_cuda_graph=1; }
job_triton() { attention triton --attention-backend=TRITON_ATTN; }

job_readme() {  # the first example of docs/how-to/training.md
  mkdir -p "$OUT/readme"
  awk '/^```python/ {inside = 1; next} inside && /^```/ {exit} inside' docs/how-to/training.md |
    sed "s#$HUB_ID#$MODEL#" >"$OUT/readme/mine.py"
  (cd "$OUT/readme" && TAIL=14 limited 200 readme "$PY" mine.py)
}

# The goal is each step's cost within 15 %.
job_spec() { TAIL=15 phase 450 spec speculation --model-shape qwen3-4b; }
job_draft() { TAIL=15 phase 500 draft speculation --eagle3 --model-shape qwen3-4b; }

job_fp8tail() {  # The goal is 1.25 times the rollout speed of e2etail, and 1.10 is predicted.
  phase 330 fp8tail e2e --long-tail --model-shape qwen3-4b "${FP8[@]}"
  limited 30 fp8speed "$PY" -c '
import json, sys
plain, fp8 = (json.load(open(f"{sys.argv[1]}/{name}/e2e.json")) for name in ("tail", "fp8tail"))
for kind in ("predicted", "measured"):
    print(kind, "speed of FP8 rollouts:", plain[kind]["rollout_s"] / fp8[kind]["rollout_s"])' "$OUT"
}
job_fp8train() { train fp8train "${FP8[@]}"; }
job_fp8resume() { phase 400 fp8resume learn --set "executor.model_path=$MODEL" "${FP8[@]}"; }

refuse() { echo "error: $1" >&2; exit 2; }
(($#)) || refuse "no folder for the results; use: jobs.sh OUT [JOB...]"
[[ $LIMIT_FACTOR =~ ^[1-9][0-9]*$ ]] || refuse "LIMIT_FACTOR=$LIMIT_FACTOR: give a whole number of 1 or more"
for job in "${@:2}"; do declare -F "job_$job" >/dev/null || refuse "no job $job; choose among ${JOBS[*]}"; done
(($# == 1)) || JOBS=("${@:2}")
mkdir -p "$1" && OUT=$(realpath "$1") && cd "$(dirname "$0")/../.." || exit 2
rm -f "$OUT/failed"
for job in "${JOBS[@]}"; do "job_$job"; done
[[ ! -f $OUT/failed ]] || { echo "failed: $(xargs <"$OUT/failed")"; exit 1; }
