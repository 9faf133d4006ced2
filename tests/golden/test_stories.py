"""Readable stories of the controller with the built-in policies: what happens, and what it asks for.

A story is a text file. A line that starts with `>` says what happens next in the world (`Story.COMMANDS`); the
lines below it are everything that the controller heard and, indented further, what it asked for, numbered as
in a record. The whole file is compared exactly. On a mismatch the test shows the story as it went: read it, and
where it is right put it in the place of the old one.
"""

import dataclasses
import difflib
import re
from functools import partial
from pathlib import Path

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind, NodeId, Place, ReplicaId, ToolStatus, TrajectoryId
from libra.policies.admission import AdmissionConfig
from libra.policies.base import Policy
from libra.policies.over_provision import OverProvisionConfig
from libra.policies.prediction.history import CompletedTrajectory, ToolReturn
from libra.policies.recovery import RecoveryConfig
from libra.policies.routing.buckets import Bucket
from libra.policies.routing.cmlfq import Cmlfq, CmlfqConfig
from libra.policies.routing.cmlfq_cost import CmlfqCost, CmlfqCostConfig
from libra.policies.routing.la_mlfq import LaMlfq, LaMlfqConfig
from libra.policies.routing.length_baselines import IdTurn, IdTurnConfig
from libra.policies.routing.load_balance import LoadBalance, LoadBalanceConfig
from libra.policies.routing.srpt import Srpt, SrptConfig
from libra.policies.train_loop import TrainLoopConfig
from tests.support.costs import copying, round_cost
from tests.support.fake_backend import FakeWorld, controller, data_parallel, policies, rng
from tests.support.migrating import Mover
from tests.support.planning import Planner

STORIES = sorted((Path(__file__).parent / "stories").glob("*.txt"))

SETTINGS = {
    "groups": 3,
    "samples": 2,
    "turns": 2,
    "batch": 2,
    "steps": 2,
    "bound": 1,
    "concurrent": 8,
    "cap": 100,
    "partial": "yes",
    "on_stale": "wait",
    "reload": "parallel",
    "prefetch": 2,
    "router": "load_balance",
    "level": 1000,
    "ageing": 60,
    "admission": "gates",
}
"""What `> world` may set, and what holds where it says nothing."""

BUCKETS = (Bucket("short", (1,), 15), Bucket("long", (4,), 1000))
ROUTERS = {
    "load_balance": lambda cap: LoadBalance(LoadBalanceConfig(max_queue_length=cap), rng()),
    "la_mlfq": lambda cap: LaMlfq(LaMlfqConfig(la_mlfq_buckets=BUCKETS, max_queue_length=cap), rng()),
    "id_turn": lambda cap: IdTurn(IdTurnConfig(id_turn_buckets=BUCKETS, max_queue_length=cap), rng()),
    "cmlfq_cost": lambda cap: CmlfqCost(
        CmlfqCostConfig(cmlfq_cost_turn_moves=0),  # its story is of moves between turns
        rng(),
        costs={tp: round_cost(tp=tp, decode_base_s=4e-3 / tp, prefill_per_token_s=1e-3) for tp in (1, 4)},
        evidence=(),
        kv_copies=copying(),
    ),
    "srpt": lambda cap: Srpt(SrptConfig(max_queue_length=cap), rng()),
}
ADMISSIONS = {
    "gates": AdmissionConfig,
    "carry": partial(OverProvisionConfig, over_provision_factor=2.0),
    "drop": partial(OverProvisionConfig, over_provision_factor=2.0, surplus="drop"),
}

HIDDEN = frozenset(
    {"prompt_id", "sample_index", "group_size", "priority", "cached_tokens", "recomputed_tokens"}
)
HIDDEN |= {
    "num_preemptions",
    "version_last",
    "version_token_sum",
    "started_s",
    "first_token_s",
    "submitted_s",
}
HIDDEN |= {
    "columns",
    "max_tokens",
    "finished_s",
    "failed_s",
    "tool_name",
    "payload_tokens",
    "latency_s",
    "reward",
    "node_id",
    "message",
    "error",
}
HIDDEN |= {"kv_capacity_tokens", "max_num_seqs", "max_model_len", "reason"}
HIDDEN |= {"kv_state_tokens", "kv_window_tokens", "kv_window_fraction"}
HIDDEN |= {"num_nodes", "gpus_per_node", "colocated"}
"""Fields that are the same in all stories, or follow from others."""

SHOWN_IF_ANY = frozenset({"priority", "num_nodes", "gpus_per_node", "colocated"})
"""Those of them that some stories are about."""


class Story:
    """Plays the commands of a file on a small world and writes down what follows."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.evidence: list[CompletedTrajectory] = []
        self.backend: FakeWorld | None = None
        self._shown = 0

    def play(self, line: str) -> None:
        """One command, and what it led to."""
        self.lines.append(line)
        for pattern, method in self.COMMANDS.items():
            match = re.fullmatch(pattern, line.removeprefix("> "))
            if match:
                getattr(self, method)(*match.groups())
                self._show()
                return
        raise AssertionError(f"no command matches {line!r}; there are {', '.join(self.COMMANDS)}")

    COMMANDS = {  # noqa: RUF012 - a constant table
        r"(\d+) of prompt (\d+) ended before with (\d+) tokens(?:, (\d+) at the first return)?": "ended_before",
        r"world((?: \w+=\w+)*)": "build",
        r"start with tp (.+?)(?:, and a trainer of (\d+) GPUs)?": "start",
        r"prompts are fetched": "fetched",
        r"(\d+) is up": "is_up",
        r"turn of (\d+) finishes": "turn_finishes",
        r"turn of (\d+) finishes with (\d+) tokens": "turn_finishes",
        r"turn of (\d+) fails: (\w+)": "turn_fails",
        r"environment of (\d+) answers": "answers",
        r"trainer finishes its step": "trained",
        r"weights are published": "published",
        r"replica (\d+) has loaded": "loaded",
        r"replica (\d+) is lost": "lost",
        r"replica (\d+) is up": "replica_up",
        r"the timer fires": "timer",
        r"time passes: (\d+) s": "time_passes",
        r"go on until (\w+)": "go_on",
        r"(\d+) moves from replica (\d+) to (\d+)": "moves",
        r"copy of (\d+) has arrived": "copied",
        r"copy of (\d+) fails: (\w+)": "copy_fails",
        r"other routers have (\d+) turns on replica (\d+)": "others_have",
        r"a plan is asked for": "plan",
        r"the plan is ready": "planned",
        r"replica (\d+) is to (drain|stop)": "is_to_go",
        r"replica (\d+) has (drained|stopped)": "has_gone",
        r"replica (\d+) is to start with tp (\d+)": "is_to_start",
        r"the trainer is to have (\d+) GPUs": "is_to_have",
        r"the trainer has changed": "has_changed",
        r"state": "state",
    }

    def build(self, text: str) -> None:
        given = dict(part.split("=") for part in text.split())
        assert given.keys() <= SETTINGS.keys(), given
        s = SETTINGS | {key: int(value) if value.isdigit() else value for key, value in given.items()}
        shared = {
            "batch_size": s["batch"],
            "n_samples": s["samples"],
            "max_head_offpolicyness": s["bound"],
            "partial_rollout": s["partial"] == "yes",
        }
        parts = policies(
            self._router(s),
            ADMISSIONS[s["admission"]](
                max_concurrent_rollouts=s["concurrent"], prefetch_trajectories=s["prefetch"], **shared
            ),
            TrainLoopConfig(
                on_stale=s["on_stale"],
                total_steps=s["steps"],
                rollout_weight_reload_strategy=s["reload"],
                **shared,
            ),
            RecoveryConfig(),
        )
        self.mover = Mover()
        self.planner = Planner()
        core = controller(self.planner, self.mover, *parts, total_steps=s["steps"], bound=s["bound"])
        self.backend = FakeWorld(core, num_groups=s["groups"], group_size=s["samples"], turns=s["turns"])

    def _router(self, s: dict) -> Policy:
        if s["router"] != "cmlfq":
            return ROUTERS[s["router"]](s["cap"])
        config = CmlfqConfig(
            cmlfq_buckets=(Bucket("short", (1,), 100), Bucket("long", (4,), 1000)),
            cmlfq_level_tokens=(s["level"],),
            cmlfq_ageing_s=s["ageing"],
            cmlfq_min_support=2,
            cmlfq_rebuild_interval=50,
            cmlfq_spill_ratio=1.25,
            cmlfq_count_tool_tokens=False,
            cmlfq_predict_start=True,
            max_queue_length=s["cap"],
        )
        return Cmlfq(config, rng(), self.evidence)

    def ended_before(self, count: str, prompt: str, total: str, at: str | None) -> None:
        """Evidence of earlier runs, for the world that is made after it."""
        returns = () if at is None else (ToolReturn("shell", ToolStatus.SUCCESS, 5, int(at)),)
        self.evidence += [CompletedTrajectory(int(prompt), 100, int(total), returns)] * int(count)

    def start(self, tps: str, trainer: str | None) -> None:
        """With a trainer of so many GPUs the world tells that it has one node of 8."""
        node_gpus = () if trainer is None else (int(trainer),)
        self.backend.start([int(tp) for tp in tps.split(" and ")], node_gpus=node_gpus)

    def fetched(self) -> None:
        self._end(act.FetchPrompts)

    def is_up(self, trajectory: str) -> None:
        self._end(act.StartTrajectory, trajectory_id=int(trajectory))

    def turn_finishes(self, trajectory: str, tokens: str = "10") -> None:
        action_id = self._find(act.SubmitTurn, trajectory_id=int(trajectory))
        self.backend.finish_turn(action_id, self.backend.pending[action_id], int(tokens))

    def turn_fails(self, trajectory: str, kind: str) -> None:
        self.backend.fail_turn(self._find(act.SubmitTurn, trajectory_id=int(trajectory)), FailureKind(kind))

    def answers(self, trajectory: str) -> None:
        self.backend.return_tool(TrajectoryId(int(trajectory)))

    def moves(self, trajectory: str, source: str, target: str) -> None:
        """Some policy wants it to, at a poll."""
        self.mover.told.append(
            (TrajectoryId(int(trajectory)), ReplicaId(int(source)), ReplicaId(int(target)))
        )
        self.backend.send(ev.MetricsSampled((), (), (), ()))

    def others_have(self, turns: str, replica: str) -> None:
        """And as many resident there, and nothing elsewhere."""
        count = (int(turns),)
        self.backend.send(ev.PeerLoadsSampled((ReplicaId(int(replica)),), count, count))

    def _wants(self, action: act.Action) -> None:
        """Some policy does, at a poll."""
        self.planner.told.append(action)
        self.backend.send(ev.MetricsSampled((), (), (), ()))

    def plan(self) -> None:
        view = self.backend.controller.view
        degrees = sorted((replica.tp for replica in view.replicas.values()), reverse=True)
        self._wants(
            act.SolvePlan((100,), (120,), (20,), (2,), (1.0,), view.trainer.layout, tuple(degrees), "drift")
        )

    def planned(self) -> None:
        self._end(act.SolvePlan)

    def is_to_go(self, replica: str, how: str) -> None:
        kind = {"drain": act.DrainReplica, "stop": act.StopReplica}[how]
        self._wants(kind(ReplicaId(int(replica)), "not in the plan"))

    def has_gone(self, replica: str, how: str) -> None:
        kind = {"drained": act.DrainReplica, "stopped": act.StopReplica}[how]
        self._end(kind, replica_id=int(replica))

    def is_to_start(self, replica: str, tp: str) -> None:
        self._wants(act.StartReplica(ReplicaId(int(replica)), int(tp), NodeId(0), "new in the plan"))

    def is_to_have(self, num_gpus: str) -> None:
        count = int(num_gpus)
        self._wants(act.ResizeTrainer(data_parallel(count), (count,), "larger in the plan"))

    def has_changed(self) -> None:
        self._end(act.ResizeTrainer)

    def copied(self, trajectory: str) -> None:
        self._end(act.MigrateTrajectory, trajectory_id=int(trajectory))

    def copy_fails(self, trajectory: str, kind: str) -> None:
        action_id = self._find(act.MigrateTrajectory, trajectory_id=int(trajectory))
        self.backend.send(ev.ActionFailed(action_id, FailureKind(kind), "no"))

    def trained(self) -> None:
        self._end(act.StartTrainStep)

    def published(self) -> None:
        self._end(act.PublishWeights)

    def loaded(self, replica: str) -> None:
        self._end(act.LoadWeights, replica_id=int(replica))

    def lost(self, replica: str) -> None:
        self.backend.lose(int(replica))

    def replica_up(self, replica: str) -> None:
        self._end(act.StartReplica, replica_id=int(replica))

    def timer(self) -> None:
        self._end(act.SetTimer)

    def time_passes(self, seconds: str) -> None:
        self.backend.now += int(seconds)

    def go_on(self, kind: str) -> None:
        """Whatever is pending ends well, oldest first, until an action of this kind is asked for."""
        backend = self.backend
        while not backend.of(getattr(act, kind)):
            if backend.pending:
                backend.end(next(iter(backend.pending)))
            else:
                backend.return_tool(next(iter(backend.in_tool)))

    def state(self) -> None:
        """Where everything is."""
        view = self.backend.controller.view
        counts = [f"{view.count(place)} {place}" for place in Place if view.count(place)]
        self.lines.append(f"  trajectories: {', '.join(counts)}")
        for replica in view.replicas.values():
            self.lines.append(
                f"  replica {replica.replica_id}: {replica.status}, version {replica.weight_version}, "
                f"{replica.num_resident} resident, {replica.num_turns} turns"
            )
        trainer = view.trainer
        self.lines.append(f"  trainer: version {trainer.version}, published {trainer.published_version}")
        if view.gpus_per_node:
            self.lines.append(f"  GPUs: {trainer.node_gpus[0]} train, {view.free_gpus[0]} are free")
        reason = self.backend.controller.end_reason()
        self.lines.append(f"  end: {reason or 'not yet'}")

    def _find(self, kind: type, **named: int) -> int:
        for action_id, action in self.backend.of(kind):
            if all(getattr(action, name) == value for name, value in named.items()):
                return action_id
        raise AssertionError(f"nothing pending is {kind.__name__} {named}: {self.backend.pending}")

    def _end(self, kind: type, **named: int) -> None:
        self.backend.end(self._find(kind, **named))

    def _show(self) -> None:
        for step in self.backend.steps[self._shown :] if self.backend else ():
            self.lines.append(f"  {step.now_s:g} s  {shown(step.event)}")
            for action_id, action in enumerate(step.actions, step.first_action_id):
                self.lines.append(f"      #{action_id} {shown(action)} | {action.reason}")
            self._shown += 1


LATER_FIELDS = (
    "waited_s",
    "data_source",
    "start_share",
    "reward_share",
    "after_action_tokens",
    "is_placeholder",
)


def shown(item) -> str:
    """An event or action in one line."""
    parts = [type(item).__name__]
    for field in dataclasses.fields(item):
        value = getattr(item, field.name)
        hidden = field.name in HIDDEN and not (field.name in SHOWN_IF_ANY and value)
        hidden = hidden or (
            field.name in ("prompt_tokens", "forked_tokens", "awaits_reward", "ending", *LATER_FIELDS)
            and value == field.default
        )
        if not hidden and value != () and not (field.name == "closes" and value < 0):
            name = field.name.removesuffix("_id")
            parts.append(f"closes #{value}" if name == "closes" else f"{name}={value}")
    return " ".join(parts)


def retold(text: str) -> str:
    """The story as it goes today: its comments and commands, with what follows from them."""
    story = Story()
    for line in text.splitlines():
        if line.startswith("> "):
            story.play(line)
        elif not line.startswith("  "):
            story.lines.append(line)
    return "\n".join(story.lines) + "\n"


@pytest.mark.parametrize("path", STORIES, ids=[path.stem for path in STORIES])
def test_story(path):
    expected = path.read_text(encoding="utf-8")
    actual = retold(expected)
    if actual != expected:
        diff = "\n".join(difflib.unified_diff(expected.splitlines(), actual.splitlines(), lineterm="", n=1))
        pytest.fail(
            f"{path.name} went otherwise:\n{diff}\n\nThe story as it went:\n\n{actual}", pytrace=False
        )


def test_there_are_stories():
    assert len(STORIES) >= 8


def test_a_story_that_says_something_else_fails():
    text = "> world\n> start with tp 1\n"
    assert retold(text) != text
    assert retold(retold(text)) == retold(text)
