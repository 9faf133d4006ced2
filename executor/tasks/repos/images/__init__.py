"""A local folder of container images: lookup, building, and validation of each task's reference fix."""
