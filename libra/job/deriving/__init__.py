"""The rules that derive a job's unset config keys. `libra.job.derive` applies them in order.

A default may depend on the job's task, rollout table, model and batch size. It never depends on the command, or on
whether another key is explicit or derived. So writing a derived value into the config changes nothing.
"""
