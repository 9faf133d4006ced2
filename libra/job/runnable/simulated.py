"""Checks for settings that exist only in the simulator."""

from libra.job.loading.aliases import SYNC_MODE
from libra.job.loading.profiles import PROFILE
from libra.job.spec.spec import Spec


def check_real_profile(spec: Spec) -> None:
    """Raise UserError if `cost.profile` models a framework other than Libra."""
    if (name := spec.experiment.cost.profile) not in (None, "libra"):
        raise spec.error(PROFILE, f"{name} is simulated only; leave it out")


def check_real_values(spec: Spec) -> None:
    """Raise UserError if the weight sync mode or the trainer's implementation exists only in the simulator."""
    if spec.experiment.cost.sync.mode == "host":
        raise spec.error(SYNC_MODE, "host is simulated only; set disk or direct")
    if spec.experiment.trainer.implementation == "generic":
        raise spec.error("trainer.implementation", "generic is simulated only; set libra")
