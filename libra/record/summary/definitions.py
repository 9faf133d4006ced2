"""Defines the metrics of a run's summary: meaning, unit, better direction and grouping.

Tables, reports and `python -m sim list metrics` use these definitions; `libra.record.summary.metrics` computes the
values. Training metrics are nan for a run without a train step.
"""

from typing import Final, Literal, NamedTuple

TP_SIZES: Final = (1, 2, 4, 8)


class Metric(NamedTuple):
    """A summary metric's unit, preferred direction and description."""

    unit: str
    better: Literal["higher", "lower", "neutral"]
    doc: str


METRICS: Final[dict[str, Metric]] = {
    "makespan_s": Metric("s", "lower", "Start of the run to its end, whatever ended it."),
    "job_hours": Metric(
        "h",
        "lower",
        "Duration of the whole job, with all its steps and evaluations; finished simulations only.",
    ),
    "job_hours_low": Metric("h", "neutral", "Lower end of its 95 % interval, if an estimate was asked for."),
    "job_hours_high": Metric("h", "neutral", "Upper end of that interval."),
    "job_gpu_hours": Metric("GPU-h", "lower", "The cluster's GPUs times job_hours."),
    "is_estimate": Metric(
        "1",
        "neutral",
        "1 if the simulation stopped early. The job's hours, step_s and its parts, trained_tokens_per_s and the mean "
        "lengths are then estimates for the whole job, and all other metrics describe the simulated steps.",
    ),
    "schedule_bound_s": Metric(
        "s",
        "neutral",
        "Lower bound on the makespan of any schedule that trains the run's own batches on these replicas within its "
        "staleness bound; simulated runs only.",
    ),
    "schedule_bound_gap": Metric(
        "1", "lower", "Makespan over schedule_bound_s, less 1: the most room that is left."
    ),
    "makespan_bound_s": Metric(
        "s",
        "neutral",
        "Makespan that no policy undercuts on these replicas with as much done, even on the cheapest samples and at "
        "any staleness: the largest of the bounds below. Only a simulation has it.",
    ),
    "bound_gap": Metric("1", "lower", "Makespan over makespan_bound_s, less 1."),
    "bound_longest_s": Metric("s", "neutral", "The bound of the longest trajectory, served alone."),
    "bound_work_s": Metric("s", "neutral", "The bound of all work over the capacity of all replicas."),
    "bound_train_s": Metric(
        "s",
        "neutral",
        "The bound of the train steps, each of which waits for the trajectories that it consumes.",
    ),
    "trained_tokens_per_s": Metric(
        "tokens/s",
        "higher",
        "Output tokens of the trajectories that train steps consumed, over the makespan.",
    ),
    "output_tokens_per_s": Metric(
        "tokens/s",
        "higher",
        "Generated tokens of all ended turns over the makespan, whether trained on or not.",
    ),
    "trajectories_per_h": Metric(
        "1/h", "higher", "Trajectories whose episode finished, per hour of makespan."
    ),
    "train_tokens_per_s": Metric(
        "tokens/s",
        "higher",
        "Context tokens (prompts, tool answers and outputs) consumed by train steps, over the makespan.",
    ),
    "num_train_steps": Metric("1", "neutral", "Optimizer steps made."),
    "step_s": Metric("s", "lower", "Mean time from the end of a train step to the end of the next."),
    "step_rollout_wait_s": Metric(
        "s",
        "lower",
        "Mean part of it in which the trainer waited for trajectories; publication and changes of its layout are not "
        "in it.",
    ),
    "step_publish_s": Metric(
        "s", "lower", "Mean part of it in which the weights of the step before were being published."
    ),
    "step_resize_s": Metric(
        "s", "lower", "Mean part of it in which the trainer stood still to get another layout."
    ),
    "step_train_s": Metric("s", "lower", "Mean part of it in which the trainer computed."),
    "sync_s": Metric("s", "lower", "Mean time from publication's start to the last load of that version."),
    "tail_share": Metric("1", "lower", "Share of the rollout spent after 90 % of its trajectories finished."),
    "step_tail_share": Metric(
        "1", "lower", "The same within the trajectories of each step, mean over steps."
    ),
    "straggler_tool_share": Metric(
        "1",
        "lower",
        "Share of the stragglers' time in tool calls. A straggler is the last trajectory of a step's batch; without "
        "a train step, all count.",
    ),
    "straggler_start_share": Metric("1", "lower", "Share of it in the start of their environments."),
    "straggler_reward_share": Metric("1", "lower", "Share of it in computing their rewards."),
    "straggler_slot_wait_share": Metric(
        "1", "lower", "Share of it in which a start or a tool call waited for a slot."
    ),
    "straggler_reward_wait_share": Metric("1", "lower", "Share of it in which a reward waited for a slot."),
    "slot_wait_mean_s": Metric("s", "lower", "Mean time for which a finished trajectory waited for slots."),
    "evaluation_s": Metric("s", "lower", "Part of the makespan with an evaluation in progress."),
    "evaluation_hold_s": Metric(
        "s", "lower", "Part of that in which the end of a train step, or a replica's sleep, waited for it."
    ),
    "evaluation_outside_s": Metric(
        "s",
        "lower",
        "Time of the evaluations before the first step and after the last, which the makespan leaves out; simulated "
        "runs only.",
    ),
    "train_busy_share": Metric("1", "higher", "Share of the makespan in which the trainer computed."),
    "train_idle_share": Metric("1", "lower", "1 - train_busy_share."),
    "rollout_busy_share": Metric(
        "1",
        "higher",
        "Share of the GPU time of replicas that were up with a turn on the replica. One turn is enough, so for load "
        "see decode_batch_mean.",
    ),
    "rollout_paused_share": Metric("1", "lower", "Share of the same time in weight loads."),
    "rollout_idle_share": Metric("1", "lower", "Share of the same time without any turn."),
    "rollout_down_share": Metric(
        "1",
        "lower",
        "Share of rollout GPU time in which a replica was down after a loss or stop; neither busy nor idle.",
    ),
    **{
        f"rollout_busy_share_tp{tp}": Metric("1", "higher", f"rollout_busy_share of replicas of TP {tp}.")
        for tp in TP_SIZES
    },
    "gpu_time_s": Metric("GPU-s", "lower", "The cluster's GPUs times the makespan."),
    "gpu_training_share": Metric("1", "neutral", "Share of the cluster's GPU time in train steps."),
    "gpu_generation_share": Metric(
        "1",
        "neutral",
        "Share of it in engine steps, however small their batch: decode, prefill and recompute.",
    ),
    "gpu_decode_share": Metric("1", "neutral", "Share of it in decoding; simulated runs only."),
    "gpu_prefill_share": Metric(
        "1", "neutral", "Share of it that prefilling new tokens added to engine steps; simulated runs only."
    ),
    "gpu_recompute_share": Metric(
        "1", "lower", "The same for recomputed_tokens and lost_prefix_tokens; simulated runs only."
    ),
    "gpu_trainer_wait_share": Metric("1", "lower", "Share of it in which the trainer's GPUs had no work."),
    "gpu_rollout_wait_share": Metric("1", "lower", "Share of it in which a ready replica had no turn."),
    "gpu_sync_share": Metric("1", "lower", "Share of it in publishing and loading weights."),
    "gpu_idle_share": Metric(
        "1", "lower", "Share of the cluster's GPU time in which neither trainer nor replica had the GPUs."
    ),
    "gpu_transition_share": Metric(
        "1",
        "lower",
        "Share of the same in which they were on their way: starting, stopping, changing the trainer.",
    ),
    "gpu_lent_share": Metric(
        "1", "neutral", "Share of the same in which rollout had lent them to the trainer."
    ),
    "num_plan_changes": Metric("1", "neutral", "Plans that came into force after the one of the start."),
    "plan_gain_predicted": Metric(
        "1", "neutral", "By what share a step was to become shorter by one of them, as it was decided; mean."
    ),
    "plan_gain_realised": Metric(
        "1",
        "higher",
        "Share of the run's time that changes of plan saved, pauses included. A simulation compares with a twin run, "
        "and counts loans too. A real run compares steps on each side, and has no value if they are not comparable.",
    ),
    "queue_mean_s": Metric(
        "s",
        "lower",
        "Mean time for which a finished turn was ready but not generating, over all its attempts. Ready: its "
        "tool has returned; a first turn is ready at its trajectory's start, or at its arrival where requests push "
        "themselves.",
    ),
    "queue_p95_s": Metric("s", "lower", "95th percentile of the same."),
    "turn_latency_p50_s": Metric(
        "s", "lower", "Median time from ready to the last token of a turn, failed attempts included."
    ),
    "turn_latency_p95_s": Metric("s", "lower", "95th percentile of the same."),
    "turn_latency_p99_s": Metric("s", "lower", "99th percentile of the same."),
    "ttft_mean_s": Metric(
        "s", "lower", "Mean time from ready to the first token of a turn, in whichever attempt."
    ),
    "ttft_p95_s": Metric("s", "lower", "95th percentile of the same."),
    "replica_wait_mean_s": Metric(
        "s",
        "lower",
        "Mean time for which the router let a ready turn wait, including attempts that failed without a token.",
    ),
    "replica_wait_p999_s": Metric("s", "lower", "99.9th percentile of that wait, which reveals starvation."),
    "replica_wait_max_s": Metric("s", "lower", "The longest of the same."),
    "engine_queue_mean_s": Metric(
        "s",
        "lower",
        "Mean time from submission to the first step, summed over a turn's chunks: the engine's part alone. A policy "
        "that holds turns back lowers it.",
    ),
    "engine_queue_p95_s": Metric("s", "lower", "95th percentile of the same."),
    "engine_latency_p50_s": Metric(
        "s", "lower", "Median time that a turn spent on replicas, summed over its chunks."
    ),
    "engine_latency_p95_s": Metric("s", "lower", "95th percentile of the same."),
    "engine_latency_p99_s": Metric("s", "lower", "99th percentile of the same."),
    "engine_ttft_mean_s": Metric("s", "lower", "Mean time from submission to the first token of a turn."),
    "engine_ttft_p95_s": Metric("s", "lower", "95th percentile of the same."),
    "trajectory_latency_p50_s": Metric(
        "s",
        "lower",
        "Median time from a trajectory's arrival to its end, tools included. Where prompts are pulled it arrives "
        "when the policy fetches it, so only pushed requests compare by it.",
    ),
    "trajectory_latency_p95_s": Metric("s", "lower", "95th percentile of the same."),
    "num_turns": Metric("1", "neutral", "Turns that finished."),
    "output_tokens": Metric("tokens", "neutral", "Tokens generated by all attempts that ended."),
    "trained_output_tokens": Metric("tokens", "higher", "Those of trajectories that train steps consumed."),
    "wasted_output_tokens": Metric(
        "tokens", "lower", "Those never trained on: of dropped trajectories and of those left at the end."
    ),
    "wasted_share": Metric("1", "lower", "wasted_output_tokens over output_tokens."),
    "dropped_output_tokens": Metric(
        "tokens", "lower", "Output tokens of dropped trajectories (stale, short group, failed, ...)."
    ),
    "leftover_output_tokens": Metric(
        "tokens", "lower", "Those of trajectories not yet trained on, finished or not, when the run ended."
    ),
    "trained_length_mean": Metric("tokens", "neutral", "Mean output tokens of a trained trajectory."),
    "trained_length_p95": Metric("tokens", "neutral", "95th percentile of the same."),
    "offered_length_mean": Metric(
        "tokens",
        "neutral",
        "Mean output tokens of the samples that the workload offered, up to the last prompt that the run started or "
        "skipped. It is a lower bound if num_unknown_lengths is not 0.",
    ),
    "offered_length_p95": Metric("tokens", "neutral", "95th percentile of the same."),
    "length_bias": Metric(
        "1",
        "neutral",
        "trained_length_mean over the mean of the offered samples that were not in flight at the end, less 1.",
    ),
    "num_unknown_lengths": Metric(
        "1", "neutral", "Offered samples that never finished in a real run, which cannot know their lengths."
    ),
    "num_trained": Metric("1", "neutral", "Trajectories that train steps consumed."),
    "num_trained_prompts": Metric("1", "neutral", "Their groups."),
    "num_untrained_prompts": Metric(
        "1", "neutral", "Prompts that were started, skipped or passed over, and never trained."
    ),
    "num_discarded_prompts": Metric("1", "lower", "Those of them that were dropped or skipped for good."),
    "num_preemptions": Metric("1", "lower", "Times that a running turn lost its KV cache."),
    "recomputed_tokens": Metric("tokens", "lower", "Tokens prefilled again because of preemption."),
    "lost_prefix_tokens": Metric(
        "tokens",
        "lower",
        "Context of a previous turn or chunk that was prefilled again: evicted, flushed by a weight load, or on "
        "another replica.",
    ),
    "decode_batch_mean": Metric(
        "sequences", "neutral", "Output tokens per engine step; simulated runs only."
    ),
    "in_flight_mean": Metric(
        "trajectories", "neutral", "Mean number of trajectories between start and end, dropped ones aside."
    ),
    "prefix_hit_rate": Metric(
        "1",
        "higher",
        "Prompt tokens found in the prefix cache over all prompt tokens. A turn counts once, in the attempt of "
        "its first token; lost_prefix_tokens has what later chunks computed again. Chunks that move can still "
        "raise it, because they leave the context on several replicas for the next turn.",
    ),
    "num_kv_migrations": Metric("1", "neutral", "Trajectories whose KV was copied to another replica."),
    "num_failed_migrations": Metric("1", "lower", "Copies that were asked for and refused, or cut off."),
    "migrated_kv_tokens": Metric("tokens", "neutral", "Tokens whose KV was copied."),
    "migrated_kv_gib": Metric("GiB", "neutral", "The size of that KV."),
    "migration_hidden_s": Metric(
        "s",
        "neutral",
        "Time of all copies, failed ones too, in which their trajectories did not wait for them.",
    ),
    "migration_visible_s": Metric("s", "lower", "The rest of it: trajectories were ready and waited."),
    "num_recompute_migrations": Metric(
        "1",
        "neutral",
        "Turns or chunks served by another replica than the context before them, without a copy.",
    ),
    "migration_recomputed_tokens": Metric(
        "tokens", "lower", "Prompt tokens that the other replica had had and these turns computed again."
    ),
    "staleness_min": Metric("versions", "lower", "Least staleness of any trained token."),
    "staleness_mean": Metric("versions", "lower", "Token-weighted mean staleness of trained trajectories."),
    "staleness_max": Metric("versions", "lower", "Largest staleness of any trained token."),
    "num_trajectories": Metric("1", "neutral", "Trajectories that arrived."),
    "num_finished": Metric("1", "higher", "Trajectories whose episode finished and that were not dropped."),
    "num_dropped": Metric("1", "lower", "Trajectories that were dropped."),
    "num_failed_turns": Metric("1", "lower", "Attempts of turns that failed or were refused."),
    "num_aborted_turns": Metric(
        "1",
        "neutral",
        "Attempts of turns that ended early on purpose: by a chunk's end, an abort, a drop or a replica's sleep.",
    ),
    "num_refused_prompts": Metric("1", "lower", "Turns refused because the prompt was too long."),
}
"""The definitions of all summary metrics, in the order in which reports show them."""

HEADLINE_TRAINING: Final = "trained_tokens_per_s"
HEADLINE_ROLLOUT: Final = "output_tokens_per_s"


def headline(training: bool) -> str:
    """Return the name of the default throughput metric for comparing runs.

    With a trainer, only trained tokens count, so a policy gains nothing by generating and discarding.
    Otherwise, all generated tokens count.
    """
    return HEADLINE_TRAINING if training else HEADLINE_ROLLOUT


OF_STEPS: Final = (
    "trained_tokens_per_s",
    "train_tokens_per_s",
    "step_s",
    "step_rollout_wait_s",
    "step_publish_s",
    "step_resize_s",
    "step_train_s",
    "sync_s",
    "step_tail_share",
    "train_busy_share",
    "train_idle_share",
    "trained_output_tokens",
    "wasted_output_tokens",
    "wasted_share",
    "leftover_output_tokens",
    "trained_length_mean",
    "trained_length_p95",
    "offered_length_mean",
    "offered_length_p95",
    "length_bias",
    "num_unknown_lengths",
    "num_trained",
    "num_trained_prompts",
    "num_untrained_prompts",
    "num_discarded_prompts",
)
"""The metrics that are nan for a run without any train step."""

RANKS: Final = {50: "p50", 95: "p95", 99: "p99", 99.9: "p999", 100: "max"}
"""The label of each percentile in metric names."""

BOUNDS: Final = ("schedule_bound_s", "makespan_bound_s", "bound_longest_s", "bound_work_s", "bound_train_s")
"""The makespan lower-bound metrics, which only a backend that knows the whole workload can supply."""

OF_JOBS: Final = ("job_hours", "job_hours_low", "job_hours_high", "job_gpu_hours", "is_estimate")
"""The metrics of a whole job's duration, which the simulator supplies."""

ESTIMATED: Final = ("job_hours", "job_gpu_hours", "step_s", "trained_tokens_per_s")
"""The metrics to which the interval of an estimate applies."""

OF_EVALUATIONS: Final = ("evaluation_s", "evaluation_hold_s", "evaluation_outside_s")
"""The evaluation time metrics. The caller supplies them, because evaluations produce no controller events."""

OF_MIGRATIONS: Final = (
    "num_kv_migrations",
    "num_failed_migrations",
    "num_recompute_migrations",
    "migrated_kv_tokens",
    "migrated_kv_gib",
    "migration_recomputed_tokens",
)
"""The metrics that count trajectory migrations between replicas, and their tokens and bytes."""
