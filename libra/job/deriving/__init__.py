"""The rules that give a job's unset keys their values. `libra.job.derive` applies them in order.

A default may follow from the job's task, table, model and batch. It never follows from which other keys are
written, or from the command, so writing down a derived value leaves the job unchanged.
"""
