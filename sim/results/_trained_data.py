"""Estimates the training data metrics that are missing from records of early releases."""

from libra.record._summary.data_text import Metrics
from sim.results._verdicts import DataDifference, discarded_share, distortion

# The imported names are re-exported for compatibility.
__all__ = ["DataDifference", "discarded_share", "distortion", "with_estimates"]


def with_estimates(metrics: Metrics, num_trained: float, n_samples: int) -> Metrics:
    """Add estimated training data metrics to an old record's summary that lacks them, assuming full batches."""
    if "num_trained" in metrics or not num_trained:
        return metrics
    return {
        **metrics,
        "num_trained": num_trained,
        "trained_length_mean": metrics["trained_output_tokens"] / num_trained,
        "num_trained_prompts": num_trained / n_samples,
        "num_discarded_prompts": metrics["num_dropped"] / n_samples,
    }
