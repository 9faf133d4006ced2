"""Estimates the metrics of training data that the records of early releases lack."""

from libra.record._summary.data_text import Metrics
from sim.results._verdicts import DataDifference, discarded_share, distortion

__all__ = ["DataDifference", "discarded_share", "distortion", "with_estimates"]  # released under this path


def with_estimates(metrics: Metrics, num_trained: float, n_samples: int) -> Metrics:
    """Complete the summary of a released record, which has no metrics of its training data, from whole batches."""
    if "num_trained" in metrics or not num_trained:
        return metrics
    return {
        **metrics,
        "num_trained": num_trained,
        "trained_length_mean": metrics["trained_output_tokens"] / num_trained,
        "num_trained_prompts": num_trained / n_samples,
        "num_discarded_prompts": metrics["num_dropped"] / n_samples,
    }
