"""What a trajectory's past says of the rest of it: causal signals of tool returns, and the evidence kept of them.

Pure and shared: routing policies learn from it online, both drivers write it down, `python -m sim route-accuracy`
measures it. Nothing here knows of replicas or decides where a turn goes.
"""
