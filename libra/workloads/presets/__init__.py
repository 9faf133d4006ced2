"""Preset workloads, one YAML file each, with the source cited next to every number."""
