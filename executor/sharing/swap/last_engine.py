"""The last step may end in the middle of a change of plans, when no engine serves. The final evaluation needs one."""

import asyncio
from typing import Final

from executor.engines.rollout import VllmEngines
from libra.core.actions import StartReplica
from libra.core.ids import NO_ACTION

_POLL_S: Final = 0.1


async def bring_one_up(engines: VllmEngines) -> None:
    """After the controller's end, wait for an engine that is starting, or else start the newest that can be."""
    lives = list(engines.lives.values())
    untried = [life.plan for life in lives]
    while not any(life.replica for life in lives):
        if any(life.starting for life in lives):
            await asyncio.sleep(_POLL_S)
        elif untried:
            plan = untried.pop()
            engines.start(NO_ACTION, StartReplica(plan.replica_id, plan.tp, plan.node_id, "final evaluation"))
        else:
            return
