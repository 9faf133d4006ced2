"""Libra's additions to `cmlfq`, which were its defaults up to release 0.4."""

LIBRAS_OPTIONS = {
    "cmlfq_predict_start": True,
    "cmlfq_min_support": 3,
    "cmlfq_rebuild_interval": 50,
    "cmlfq_level_tokens": (1000, 4000),
    "cmlfq_spill_ratio": 1.25,
    "cmlfq_count_tool_tokens": False,
}
