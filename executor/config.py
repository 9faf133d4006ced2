"""Config validation for real training runs.

The config classes of the `executor:` block are re-exported, because earlier releases defined them here.
"""

from libra.config._executor.block import CheckpointConfig as CheckpointConfig
from libra.config._executor.block import EvaluationConfig as EvaluationConfig
from libra.config._executor.block import ExecutorConfig as ExecutorConfig
from libra.config._executor.block import LoggingConfig as LoggingConfig
from libra.config._executor.block import WandbConfig as WandbConfig
from libra.config._executor.block import WeightSyncConfig as WeightSyncConfig
from libra.config._executor.engines import EnginesConfig as EnginesConfig
from libra.config._executor.overlong import OverlongConfig as OverlongConfig
from libra.config._executor.sampling import SamplingConfig as SamplingConfig
from libra.config._executor.trainer import TrainerConfig as TrainerConfig
from libra.config.document import Document
from libra.config.job._executor_block import with_shared_settings as with_shared_settings
from libra.config.resolve import REAL_RUN, Resolved, resolve
from libra.config.resolve import with_plans_as_applied as with_plans_as_applied


def resolve_for_executor(document: Document) -> Resolved:
    """Validate a complete experiment config, including its `executor:` block, for a training run.

    Raises:
        UserError: If the config is invalid.
    """
    return resolve(document, REAL_RUN)
