"""Measures routing decisions per second on one core at 128 replicas, and prefix-tree updates.

    python -m benchmarks.speed.routing [--reps 3] [--trajectories 2000] [--routers cmlfq,load_balance] [--gate]

A scripted rollout of nine-turn agents is recorded once for each policy and then replayed. A decision is a tool
return. `loop` is the CPU time of state and policy, learning included. `policy` subtracts a replay with the recorded
actions. The best repetition counts.

`--gate` bounds the function calls of a decision and its time relative to a release's on this processor.
A tree update must not take more calls as the tree grows.
"""

import argparse
import gc
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from benchmarks.speed.calls import count_calls
from benchmarks.speed.cases import replica_cost
from benchmarks.speed.release import keeps_pace
from libra.core import actions as act
from libra.core import events as ev
from libra.core.bookkeeping.apply import apply
from libra.core.bookkeeping.reduce import reduce
from libra.core.ids import (
    NO_ACTION,
    ActionId,
    GroupId,
    NextStep,
    NodeId,
    PromptId,
    ReplicaId,
    Supply,
    ToolStatus,
    TrajectoryId,
    WeightVersion,
)
from libra.core.state import ClusterState
from libra.core.streams import stream
from libra.policies.base import Policy
from libra.policies.prediction.history import CompletedTrajectory, SignalConfig, Signals, ToolReturn
from libra.policies.prediction.tree import PrefixTrees, TreeConfig
from libra.policies.registry import BUILT_IN, kinds

TPS: Final = [4] * 32 + [2] * 48 + [1] * 48
"""128 replicas."""

NUM_RETURNS: Final = 8
NUM_PROMPTS: Final = 256
_TOOLS: Final = ("bash", "edit", "search")
_STATUS: Final = (ToolStatus.SUCCESS, ToolStatus.SUCCESS, ToolStatus.SUCCESS, ToolStatus.FAILURE)
_PAYLOADS: Final = (40, 900, 7_000)


@dataclass(frozen=True)
class Script:
    """num_live trajectories at a time, num_trajectories in all, of NUM_RETURNS + 1 turns."""

    num_trajectories: int = 2_000
    num_live: int = 1_024
    seed: int = 7


class Moment(NamedTuple):
    """before: what another policy has asked for. answers: what the router asks for after the event."""

    before: act.Action | None
    event: ev.Event
    answers: Sequence[act.Action]


class Drawn:
    """Lengths of everything; also the foresight of policies that ask for it."""

    def __init__(self, script: Script) -> None:
        rng = stream(script.seed, "bench.routing")
        shape = script.num_trajectories, NUM_RETURNS + 1
        difficulty = rng.lognormal(0.0, 0.8, NUM_PROMPTS)
        prompts = np.arange(script.num_trajectories) // 8 % NUM_PROMPTS
        tokens = rng.lognormal(5.5, 0.9, shape) * difficulty[prompts][:, None]
        self.prompts: list[int] = prompts.tolist()
        self.output: list[list[int]] = np.maximum(1, tokens).astype(int).tolist()
        self.tool: list[list[int]] = rng.integers(0, len(_TOOLS), shape).tolist()
        self.status: list[list[int]] = rng.integers(0, len(_STATUS), shape).tolist()
        self.payload: list[list[int]] = rng.integers(0, len(_PAYLOADS), shape).tolist()
        self.order = rng.integers(
            0, script.num_live, 4 * (2 * NUM_RETURNS + 4) * script.num_trajectories
        ).tolist()

    def output_tokens(self, trajectory_id: TrajectoryId) -> Sequence[int]:
        """See `Foresight`."""
        return self.output[trajectory_id]

    def tool_latency_s(self, trajectory_id: TrajectoryId) -> Sequence[float]:
        """See `Foresight`."""
        return [0.0] * (NUM_RETURNS + 1)


def make_policy(kind: str, drawn: Drawn) -> Policy:
    """A built-in router with its defaults, given what it asks for."""
    entry = BUILT_IN["routing", kind]
    given: dict[str, Any] = {
        "costs": {tp: replica_cost(tp) for tp in sorted(set(TPS))},
        "evidence": (),
        "kv_copies": None,
        "foresight": drawn,
    }
    return entry.policy(
        entry.config(), stream(0, "policy.routing"), **{name: given[name] for name in entry.asks}
    )


class _World:
    """Makes the next event of a trajectory, by where its policy has sent it."""

    def __init__(self, drawn: Drawn) -> None:
        self.drawn = drawn
        self.state = ClusterState(training=False, max_head_offpolicyness=0)
        self.stage: dict[int, int] = {}
        self.prompt_tokens: dict[int, int] = {}

    def next_of(self, number: int) -> ev.Event | None:
        """None while it waits for a replica."""
        trajectory = TrajectoryId(number)
        stage = self.stage[number]
        known = self.state.trajectories[trajectory]
        turn = (stage - 1) // 2
        if stage % 2:
            if known.submit_id == NO_ACTION:
                return None
            last = turn == NUM_RETURNS
            self.stage[number] += 1
            return self._finished(trajectory, turn, NextStep.END if last else NextStep.TOOL)
        self.stage[number] += 1
        if turn == NUM_RETURNS:
            return ev.TrajectoryFinished(trajectory, NUM_RETURNS + 1, 1.0)
        drawn = self.drawn
        payload = _PAYLOADS[drawn.payload[number][turn]]
        return ev.ToolReturned(
            trajectory,
            turn,
            _TOOLS[drawn.tool[number][turn]],
            _STATUS[drawn.status[number][turn]],
            payload,
            0.0,
            known.prompt_tokens + payload,
        )

    def _finished(self, trajectory: TrajectoryId, turn: int, then: NextStep) -> ev.TurnFinished:
        known = self.state.trajectories[trajectory]
        return ev.TurnFinished(
            known.submit_id,
            trajectory,
            turn,
            known.replica_id,
            known.prompt_tokens,
            self.drawn.output[trajectory][turn],
            cached_tokens=0,
            recomputed_tokens=0,
            num_preemptions=0,
            version_first=WeightVersion(0),
            version_last=WeightVersion(0),
            version_token_sum=0,
            submitted_s=0.0,
            started_s=0.0,
            first_token_s=0.0,
            finished_s=0.0,
            next_step=then,
            tool_name="bash",
        )


def record(script: Script, drawn: Drawn, policy: Policy) -> list[Moment]:
    """Play a policy to the end of the script."""
    backend, moments = _World(drawn), list[Moment]()
    state, next_id, now = backend.state, 0, 0.0

    def happens(event: ev.Event, before: act.Action | None = None) -> None:
        nonlocal next_id, now
        now += 0.01
        if before is not None:
            apply(state, ActionId(next_id), before)
            next_id += 1
        reduce(state, now, event)
        answers: list[act.Action] = []
        for action in policy.on_event(now, event, state):
            apply(state, ActionId(next_id), action)
            next_id += 1
            answers.append(action)
        moments.append(Moment(before, event, answers))

    happens(ev.RunStarted(Supply.PULL))
    for i, tp in enumerate(TPS):
        happens(
            ev.ReplicaReady(NO_ACTION, ReplicaId(i), tp, NodeId(0), WeightVersion(0), 1 << 20, 256, 1 << 16)
        )
    live: list[int] = []
    started = 0
    for pick in drawn.order:
        if len(live) < script.num_live and started < script.num_trajectories:
            trajectory, prompt = TrajectoryId(started), PromptId(drawn.prompts[started])
            happens(ev.TrajectoryArrived(trajectory, GroupId(started), prompt, 0, 1, 500))
            starts = act.StartTrajectory(trajectory, "")
            backend.stage[started] = 1
            happens(ev.TrajectoryStarted(ActionId(next_id), trajectory), starts)
            live.append(started)
            started += 1
            continue
        if not live:
            return moments
        number = live[pick % len(live)]
        event = backend.next_of(number)
        if event is None:
            continue
        happens(event)
        if type(event) is ev.TrajectoryFinished:
            live.remove(number)
    raise AssertionError("the script has too few steps to end")


def replay(moments: Sequence[Moment], policy: Policy | None) -> int:
    """Play recorded moments on a fresh state, asking the policy or taking its recorded answers; actions made."""
    state = ClusterState(training=False, max_head_offpolicyness=0)
    next_id, now = 0, 0.0
    for before, event, answers in moments:
        now += 0.01
        if before is not None:
            apply(state, ActionId(next_id), before)
            next_id += 1
        reduce(state, now, event)
        for action in answers if policy is None else policy.on_event(now, event, state):
            apply(state, ActionId(next_id), action)
            next_id += 1
    return next_id


def num_decisions(moments: Sequence[Moment]) -> int:
    """Tool returns."""
    return sum(type(moment.event) is ev.ToolReturned for moment in moments)


BASELINE: Final = "load_balance"


class Bound(NamedTuple):
    """Of a decision, state included. calls: functions called.

    ratio: the goal for the CPU time over that of `load_balance`. It depends on the processor, so it decides nothing.
    """

    ratio: float
    calls: float


GATED: Final = {"cmlfq": Bound(4.0, 130.0), "cmlfq_cost": Bound(11.0, 245.0)}
"""When the bounds were set: 2.6 and 124, 9 and 219 (CPython 3.11)."""
# The release runs this program too, and has the module at the second path.
_TIMED: Final = """
try:
    import benchmarks.speed.routing as routing
except ModuleNotFoundError:
    from benchmarks import routing
timed = routing.prepare(routing.Script({num_trajectories}), ["{name}"])["{name}"]
for _ in range(3):
    timed.repeat()
print(timed.loop_s)
"""
MAX_UPDATE_GROWTH: Final = 1.5
"""Function calls of a tree update at 100,000 completed trajectories over those at 100."""


@dataclass
class Timed:
    """Best CPU seconds of a router. loop_s: with the policy. world_s: with its recorded answers."""

    kind: str
    moments: Sequence[Moment]
    drawn: Drawn
    loop_s: float = float("inf")
    world_s: float = float("inf")

    def repeat(self) -> None:
        """Time it once more."""
        self.world_s = min(self.world_s, _cpu_s(lambda: replay(self.moments, None)))
        policy = make_policy(self.kind, self.drawn)
        self.loop_s = min(self.loop_s, _cpu_s(lambda: replay(self.moments, policy)))

    def calls(self) -> float:
        """Function calls per decision, state included."""
        policy = make_policy(self.kind, self.drawn)
        return count_calls(lambda: replay(self.moments, policy)) / num_decisions(self.moments)


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.routing", description="Speed of the routers."
    )
    parser.add_argument("--reps", type=int, default=3)
    parser.add_argument("--trajectories", type=int, default=Script().num_trajectories)
    parser.add_argument("--routers", default="", help=f"comma list of {', '.join(kinds('routing'))}")
    parser.add_argument("--gate", action="store_true", help="exit 1 beyond the bounds")
    parser.add_argument(
        "--counts", action="store_true", help="gate on the counts alone, which no load changes"
    )
    args = parser.parse_args()
    script = Script(args.trajectories)
    if args.counts:
        return 0 if _counts_hold(prepare(script, list(GATED))) else 1
    names = list(GATED) if args.gate else args.routers.split(",") if args.routers else kinds("routing")
    if BASELINE not in names:
        names = [BASELINE, *names]
    timed = prepare(script, names)
    for _ in range(args.reps):
        for one in timed.values():
            one.repeat()
    for line in table(timed):
        print(line)
    return gate(timed, args.reps) if args.gate else trees()


def prepare(script: Script, names: Sequence[str]) -> dict[str, Timed]:
    """Record each router once."""
    drawn = Drawn(script)
    return {name: Timed(name, record(script, drawn, make_policy(name, drawn)), drawn) for name in names}


def table(timed: dict[str, Timed]) -> list[str]:
    """A line per router."""
    base = timed[BASELINE]
    decisions = num_decisions(base.moments)
    lines = [f"{'router':14} {'loop/s':>10} {'policy/s':>10} {'loop us':>8} {'policy us':>9} {'x loop':>7}"]
    for name, one in timed.items():
        own_s = max(one.loop_s - one.world_s, 1e-9)
        lines.append(
            f"{name:14} {decisions / one.loop_s:10,.0f} {decisions / own_s:10,.0f} "
            f"{one.loop_s / decisions * 1e6:8.1f} {own_s / decisions * 1e6:9.1f} {one.loop_s / base.loop_s:7.2f}"
        )
    return lines


def gate(timed: dict[str, Timed], reps: int = 3) -> int:
    """The bounds of `--gate`; exit status."""
    held = True
    for name, bound in GATED.items():
        ratio = _ratio(timed, name)
        print(f"{name}: {ratio:.2f} times the loop of {BASELINE} (goal {bound.ratio})")
        program = _TIMED.format(name=name, num_trajectories=len(timed[name].drawn.prompts))
        held = keeps_pace(name, program, reps) and held
    return 0 if _counts_hold(timed) and held else 1


def _counts_hold(timed: dict[str, Timed]) -> bool:
    held = True
    for name, bound in GATED.items():
        calls = timed[name].calls()
        print(f"{name}: {calls:.1f} function calls a decision (gate {bound.calls})")
        held = held and calls <= bound.calls
    few, many = (calls_per_update(_known(number)) for number in (100, 100_000))
    print(f"trees: {few:.0f} calls an update at 100, {many:.0f} at 100,000 (gate x {MAX_UPDATE_GROWTH})")
    return held and many <= few * MAX_UPDATE_GROWTH


def trees() -> int:
    """Print what an update takes when little and when much is known."""
    for number in (100, 100_000):
        known, more = _known(number), [_completed(1_000, seed) for seed in range(3)]
        update_s = min(_cpu_s(partial(_insert, known, some)) for some in more) / 1_000
        print(
            f"trees: an update of {NUM_STATES} returns at {number:7,} trajectories: {update_s * 1e6:5.1f} us"
        )
    return 0


def calls_per_update(known: PrefixTrees) -> float:
    """Function calls."""
    more = _completed(100, 0)
    return count_calls(lambda: _insert(known, more)) / len(more)


NUM_STATES: Final = 8


def _known(number: int) -> PrefixTrees:
    known = PrefixTrees(TreeConfig(), Signals(SignalConfig()))
    _insert(known, _completed(number, number))
    return known


def _insert(trees: PrefixTrees, completed: Sequence[CompletedTrajectory]) -> None:
    for trajectory in completed:
        trees.insert(trajectory)


def _completed(number: int, seed: int) -> list[CompletedTrajectory]:
    rng = stream(seed, "bench.trees")
    generated = rng.integers(1, 3_000, (number, NUM_STATES + 1)).cumsum(axis=1).tolist()
    tools = rng.integers(0, 4, (number, NUM_STATES)).tolist()
    prompts = rng.integers(0, 1_000, number).tolist()
    return [
        CompletedTrajectory(
            PromptId(prompt),
            500,
            tokens[-1],
            tuple(
                ToolReturn(("bash", "edit", "bash", "bash")[tool], ToolStatus.SUCCESS, 900 * tool, at)
                for tool, at in zip(own, tokens, strict=False)
            ),
        )
        for prompt, own, tokens in zip(prompts, tools, generated, strict=True)
    ]


def _ratio(timed: dict[str, Timed], name: str) -> float:
    return timed[name].loop_s / timed[BASELINE].loop_s


def _cpu_s(call: Callable[[], object]) -> float:
    gc.collect()
    began_s = time.process_time()
    call()
    return time.process_time() - began_s


if __name__ == "__main__":
    sys.exit(main())
