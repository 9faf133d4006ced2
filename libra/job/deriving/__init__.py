"""The rules that derive a job's unset config keys. `libra.job.derive` applies them in order.

A default may depend on the job's task, rollout table, model and batch size. It should not depend on the command, or
on whether another key is explicit or derived, so that writing the derived values into the config changes nothing.
"""
