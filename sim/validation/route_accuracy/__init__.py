"""How well can the rest of a trajectory be told at a tool return? See docs/studies/routing.md.

Every number is by leave-one-trajectory-out: whoever answers has seen all other trajectories complete, and of the
one asked about only what had happened until the return.
"""
