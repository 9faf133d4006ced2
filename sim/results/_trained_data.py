"""Estimates metrics of the trained samples, such as mean length, that early releases did not record."""

from libra.record._summary.data_text import Metrics
from sim.results._verdicts import DataDifference, discarded_share, distortion

# The imported names are re-exported for compatibility.
__all__ = ["DataDifference", "discarded_share", "distortion", "with_estimates"]


def with_estimates(metrics: Metrics, num_trained: float, n_samples: int) -> Metrics:
    """Add estimates of the trained samples' mean length and prompt counts to a summary that lacks them.

    The estimates assume full batches, with `n_samples` samples per prompt.
    """
    if "num_trained" in metrics or not num_trained:
        return metrics
    return {
        **metrics,
        "num_trained": num_trained,
        "trained_length_mean": metrics["trained_output_tokens"] / num_trained,
        "num_trained_prompts": num_trained / n_samples,
        "num_discarded_prompts": metrics["num_dropped"] / n_samples,
    }
