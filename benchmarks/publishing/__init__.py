"""The result files of the studies, from which the manual takes its figures."""
