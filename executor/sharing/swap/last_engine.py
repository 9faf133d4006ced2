"""A fallback that starts a rollout engine for the final evaluation.

The last train step may end during a plan transition, while no engine is serving.
"""

import asyncio
from typing import Final

from executor.engines.rollout import VllmEngines
from libra.core.actions import StartReplica
from libra.core.ids import NO_ACTION

_POLL_S: Final = 0.1


async def bring_one_up(engines: VllmEngines) -> None:
    """Try to get one engine serving after the controller has stopped.

    Wait for an engine that is starting, or else try to start the replicas, newest first.
    """
    states = list(engines.states.values())
    untried = [state.plan for state in states]
    while not any(state.replica for state in states):
        if any(state.starting for state in states):
            await asyncio.sleep(_POLL_S)
        elif untried:
            plan = untried.pop()
            engines.start(NO_ACTION, StartReplica(plan.replica_id, plan.tp, plan.node_id, "final evaluation"))
        else:
            return
