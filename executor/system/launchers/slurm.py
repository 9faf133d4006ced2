"""The Slurm launcher, which runs each program of a run as a job step.

Every node also runs a small agent process. A node counts as lost when its agent exits or stops responding,
long before Slurm notices (SlurmdTimeout defaults to 300 s). The node's programs are then killed, and any spare
node replaces it. As in the simulator, policies see replicas die and return on the same logical node.

Each step gets all of the job's resources on its node (`--overlap`), so no step waits for another. Libra, not Slurm,
assigns GPUs to programs. The handling of signals and exit statuses follows Slurm 22.05.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

from executor.system.clock import await_all, unless_silent
from executor.system.launchers import guard
from executor.system.launchers.agent import NOTICE
from executor.system.launchers.allocation import AllocatedNode, Allocation
from executor.system.launchers.base import NodeLost, Program
from executor.system.launchers.containers import StepCommand, step_command
from executor.system.launchers.local import ManagedProcess
from libra.core.errors import Key, UserError
from libra.core.ids import NodeId
from libra.system.import_paths import import_path
from libra.system.slurm.commands import ask
from libra.system.slurm.config import SlurmConfig
from libra.system.slurm.jobs import find_job

KEPT: Final = (
    *("PATH", "HOME", "USER", "LOGNAME", "LANG", "LC_*", "TZ", "TMPDIR", "XDG_CACHE_HOME", "LIBRA_*"),
    *(
        "LD_LIBRARY_PATH",
        "LD_PRELOAD",
        "LIBRARY_PATH",
        "CPATH",
        "CC",
        "CXX",
        "PYTHON*",
        "VIRTUAL_ENV",
        "CONDA_*",
    ),
    *("NCCL_*", "GLOO_*", "TP_SOCKET_IFNAME", "UCX_*", "FI_*", "CUDA_*", "CUDNN_*", "CUBLAS_*", "NVTE_*"),
    *(
        "HF_*",
        "VLLM_*",
        "TORCH_*",
        "TORCHINDUCTOR_*",
        "PYTORCH_*",
        "TRITON_*",
        "OMP_*",
        "MKL_*",
        "OPENBLAS_*",
    ),
    *("APPTAINER*", "SINGULARITY*", "ENROOT_*", "MELLANOX_*", "FLASHINFER_*"),
)
"""The environment variables that steps inherit, in addition to `slurm.keep_env`."""
_FOR_SRUN: Final = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTER_NAME", "SLURM_NETWORK")
"""Slurm variables that are always passed on. SLURM_NETWORK is the job's `--network`, which steps on Slingshot
need to communicate across nodes.
"""
_WITHHELD: Final = (
    *("SLURM*", "SRUN_*", "PMI*", "*_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK"),
    *("RANK", "LOCAL_RANK", "GROUP_RANK", "NODE_RANK", "*WORLD_SIZE", "ROLE_*", "MASTER_*", "TORCHELASTIC_*"),
)
"""Variables withheld from steps because they describe the driver's own step. srun would read them as options,
and torch as its rank.
"""
_FOR_CONTAINERS: Final = ("NVIDIA_VISIBLE_DEVICES", "MELLANOX_VISIBLE_DEVICES")
"""Exceptions to `_WITHHELD`, which enroot's hooks use to give a container its GPUs and InfiniBand devices."""

_IMMEDIATE_S: Final = 60
_KILL_WAIT_S: Final = 10.0
_KILL_NOW_S: Final = 2.0
_UNOBSERVED_EXIT_STATUS: Final = 137
"""The status reported if a program's exit was not observed, the same as for SIGKILL."""

_HEARTBEAT_S: Final = 2.0
_FIRST_REPLY_TIMEOUT_S: Final = 180.0
"""The timeout for an agent's first reply, which may be delayed by the cluster's prolog and a cold file system."""
_END_S: Final = 5.0
_CANCEL_AGAIN_S: Final = 15.0
_AGENT_END_S: Final = 30.0
"""The time for an agent's helper processes to clean up after the driver is killed. SIGTERM is delayed because
srun turns it into SIGKILL.
"""
_HELPER_POLL_S: Final = 0.5


def step_environment(environ: Mapping[str, str], keep: Sequence[str]) -> dict[str, str]:
    """Return the driver's environment variables that Slurm steps inherit. `keep` is `slurm.keep_env`."""
    wanted = (*KEPT, *keep)
    return {
        name: value
        for name, value in environ.items()
        if name in _FOR_SRUN or (_matches_any(name, wanted) and not is_withheld(name))
    }


def is_withheld(name: str) -> bool:
    """Return whether Slurm steps never inherit a variable, even if `slurm.keep_env` lists it."""
    return _matches_any(name, _WITHHELD) and name not in (*_FOR_SRUN, *_FOR_CONTAINERS)


def _matches_any(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def srun_command(job_id: str, node: AllocatedNode, name: str) -> list[str]:
    """Return the srun arguments that precede a step's program.

    They never include values of environment variables, because `ps` shows arguments to all users.
    """
    return [
        "srun",
        "--quiet",
        f"--jobid={job_id}",
        f"--job-name={name}",
        f"--nodelist={node.name}",
        "--nodes=1",
        "--ntasks=1",
        "--overlap",
        # No CPU count is given, because Slurm's count includes threads that --hint=nomultithread forbids
        # requesting.
        "--whole",
        # A cluster's autobind setting would pin the task and all its threads to one core.
        *(["--cpu-bind=none"] if node.binds_cpus else []),
        "--mem=0",
        f"--gres=gpu:{node.num_gpus}" if node.num_gpus else "--gres=none",
        "--mpi=none",
        f"--immediate={_IMMEDIATE_S}",
        "--kill-on-bad-exit=1",
        "--export=ALL",
    ]


async def _cancel_steps(job_id: str, prefix: str, node: str = "") -> list[str]:
    """Kill the job's steps whose names start with `prefix`, on `node` or on all nodes.

    Returns their ids, or an empty list if squeue fails, as it does once the job has ended.
    """
    try:
        listed = await asyncio.to_thread(
            ask, ["squeue", "--steps", "--noheader", f"--jobs={job_id}", "--format=%i|%N|%j"]
        )
    except UserError:
        return []
    rows = (line.split("|", 2) for line in listed.splitlines())
    steps = [step for step, on, name in rows if name.startswith(prefix) and node in ("", on)]
    if steps:
        await _scancel(*steps)
    return steps


async def _scancel(*words: str) -> None:
    """Run scancel and ignore its exit status.

    scancel fails for a step that has just ended, and sometimes after successfully delivering a signal.
    """
    with contextlib.suppress(UserError):
        await asyncio.to_thread(ask, ["scancel", *words], timeout_s=_KILL_WAIT_S)


async def _next_record(srun: ManagedProcess) -> dict[str, Any] | None:
    """Read the next JSON object from a step's stdout, or None at EOF.

    Other lines, which a cluster's task prolog may print, are skipped.
    """
    while line := await srun.read_line():
        with contextlib.suppress(ValueError):
            if isinstance(record := json.loads(line), dict):
                return record
    return None


class SlurmStep:
    """A handle to a program that runs as a Slurm step, controlled through a local srun process.

    On the node, `executor.system.launchers.task` runs the program.

    Args:
        ignores_sigterm: Whether `stop` must kill the program at once.
    """

    def __init__(self, job_id: str, srun: ManagedProcess, *, ignores_sigterm: bool = False) -> None:
        self.name, self.log_path = srun.name, srun.log_path
        self._job_id, self._ignores_sigterm = job_id, ignores_sigterm
        self._srun = srun
        self._records: dict[str, Any] = {}
        self._why_abandoned = ""
        self._ended = asyncio.create_task(self._follow())

    async def _follow(self) -> int:
        while (record := await _next_record(self._srun)) is not None:
            self._records |= record
        return self._records.get("status", await self._srun.wait() or _UNOBSERVED_EXIT_STATUS)

    @property
    def returncode(self) -> int | None:
        """The exit status, or None while running."""
        return self._ended.result() if self._ended.done() else None

    async def wait(self) -> int:
        """Wait for the step to exit and return its status."""
        return await asyncio.shield(self._ended)

    async def stop(self, grace_s: float = 10.0) -> int:
        """Send SIGTERM, kill the step after `grace_s`, and return its exit status.

        The signal is sent with scancel, because srun turns it into SIGKILL.
        """
        try:
            if grace_s and "step" in self._records and not self._ended.done():
                name = "TERM"
                if self._ignores_sigterm:  # The wrapper kills it, unless the job is too far gone for scancel.
                    name, grace_s = guard.KILL_NOW.name.removeprefix("SIG"), min(grace_s, _KILL_NOW_S)
                await _scancel(f"--signal={name}", f"{self._job_id}.{self._records['step']}")
                await asyncio.wait({self._ended}, timeout=grace_s)
        finally:
            await self._srun.stop(_KILL_WAIT_S)
        return await self.wait()

    def kill(self) -> None:
        """Kill the step without waiting."""
        self._srun.terminate()

    def abandon(self, why: str = "") -> None:
        """Kill the local srun, which might otherwise wait forever for a lost node.

        `why` becomes the last line of `log_tail`, unless the program's exit was observed.
        """
        if "status" not in self._records:
            self._why_abandoned = why
        self._srun.kill()

    def kill_on_this_host(self) -> None:
        """Kill a step on the driver's own node directly, because srun cannot do so without reaching Slurm."""
        if "pid" in self._records and not self._ended.done():
            with contextlib.suppress(OSError):
                os.kill(self._records["pid"], guard.KILL_NOW)

    def log_tail(self, num_lines: int = 20) -> str:
        """Return the last log lines, omitting Slurm's own messages if the program's exit was observed."""
        lines = self._srun.log_tail(num_lines + 10).splitlines()
        if "status" in self._records:
            lines = [line for line in lines if not line.startswith(("srun:", "slurmstepd"))]
        elif self._why_abandoned:
            lines.append(self._why_abandoned)
        return "\n".join(lines[-num_lines:])


@dataclass(frozen=True)
class StepSettings:
    """Settings shared by all Slurm steps of a run.

    Attributes:
        prefix: The prefix of the steps' names.
        ports: The value of `executor.engines.ports`.
        logs: The folder for the node agents' logs.
        silence_s: The heartbeat timeout after which a node counts as lost.
        report: Called with a one-line message when a node is lost.
        python: A Python interpreter inside the container.
    """

    site: SlurmConfig
    prefix: str
    ports: str
    logs: Path
    silence_s: float
    report: Callable[[str], None]
    python: str = sys.executable


class SlurmNode:
    """A Slurm node that is controlled through an agent process, usable between `open` and `close`.

    Args:
        preempted: Set when Slurm announces a preemption to this node's steps.

    Attributes:
        why_lost: The reason why the node was lost, or empty if it is alive.
    """

    def __init__(
        self, job_id: str, share: AllocatedNode, settings: StepSettings, preempted: asyncio.Event
    ) -> None:
        self.name, self.address = share.name, share.address
        self.why_lost = self._cause = ""
        self._job_id, self._share, self._settings = job_id, share, settings
        self._inherited = step_environment(os.environ, settings.site.keep_env)
        self._env = {"PYTHONPATH": import_path(settings.python)}
        self._steps: list[SlurmStep] = []
        self._agent: ManagedProcess | None = None
        self._beating: asyncio.Task[None] | None = None
        self._preempted = preempted
        self._reading: asyncio.Task[None] | None = None
        self._answers: asyncio.Queue[dict[str, Any] | None] = asyncio.Queue()
        self._asking = asyncio.Lock()
        self._num_unanswered = 0

    async def open(self, batch_node: str, peers: Sequence[str] = ()) -> None:
        """Start the node's agent process and heartbeat, raising NodeLost if the agent does not respond.

        Args:
            batch_node: The node that runs the driver, which the agent monitors for failure.
            peers: The addresses of the job's other nodes.
        """
        argv = [sys.executable, "-P", "-m", "executor.system.launchers.agent"]
        argv += [self.address, self._settings.ports, batch_node]
        log_path = self._settings.logs / f"agent_{self.name}.log"
        self._agent = await self._srun(
            f"agent {self.name}", StepCommand([], argv, {}), log_path, _AGENT_END_S
        )
        self._reading = asyncio.create_task(self._read_agent(self._agent))
        is_given = self.name in self._settings.site.addresses
        with_nccl, routed_to = is_given or bool(peers), () if is_given else peers
        self._env |= await self._call_agent(
            "network_env", with_nccl, routed_to, silence_s=_FIRST_REPLY_TIMEOUT_S
        )
        self._beating = asyncio.create_task(self._heartbeat_loop())

    async def start(self, program: Program) -> SlurmStep:
        """Start a program as a Slurm step on this node.

        Once Slurm has announced a preemption, only the trainer starts. Other calls block until cancelled.
        """
        if self._preempted.is_set() and not program.outlives_notice:
            await asyncio.Future[None]()
        await self._call_agent("ping")  # srun takes ten seconds or more to detect a dead node.
        command = step_command(self._settings.site, program, self._env, self._settings.python)
        srun = await self._srun(program.name, command, program.log_path)
        step = SlurmStep(self._job_id, srun, ignores_sigterm=program.outlives_notice)
        self._steps = [*(each for each in self._steps if each.returncode is None), step]
        return step

    async def run_helper(self, program: Program) -> int:
        """Run a program on the node, outside any container, and return its exit status."""
        number = await self._call_agent(
            "start_helper", program.argv, program.env, str(program.log_path.absolute())
        )
        while (status := await self._call_agent("helper_status", number)) is None:
            await asyncio.sleep(_HELPER_POLL_S)
        return status

    async def take_port(self) -> int:
        """Reserve a free port from the configured range."""
        return await self._call_agent("take_port")

    async def give_back(self, port: int) -> None:
        """Release a reserved port, unless the node is lost."""
        with contextlib.suppress(NodeLost):
            await self._call_agent("give_back", port)

    async def any_port(self) -> int:
        """Reserve a kernel-chosen free port for one minute."""
        return await self._call_agent("any_port")

    async def look(self, paths: Sequence[str]) -> dict[str, Any]:
        """Inspect the node's network, memory and GPUs, and whether `paths` are readable."""
        return await self._call_agent("look", paths, silence_s=_FIRST_REPLY_TIMEOUT_S)

    async def is_alive(self) -> bool:
        """Ping the node and return whether it responds."""
        with contextlib.suppress(NodeLost):
            await self._call_agent("ping")
        return not self.why_lost

    async def close(self) -> None:
        """Stop the node's remaining steps and its agent."""
        if self._beating is not None:
            self._beating.cancel()
        await asyncio.gather(*(step.stop(0.0) for step in self._steps))
        if self._agent is not None:
            self._agent.write_line(json.dumps(["close"]))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._agent.wait(), _END_S)
            await self._agent.stop(_END_S)
        if self._reading is not None:
            self._reading.cancel()

    async def _srun(
        self, name: str, command: StepCommand, log_path: Path, orphan_wait_s: float = 0.0
    ) -> ManagedProcess:
        srun = srun_command(self._job_id, self._share, self._settings.prefix + name.replace(" ", "-"))
        argv, inherited = [*srun, *command.options, *command.argv], self._inherited | self._env
        return await ManagedProcess.start(
            name, argv, command.env, log_path, inherited=inherited, talks=True, orphan_wait_s=orphan_wait_s
        )

    async def _heartbeat_loop(self) -> None:
        while await self.is_alive():
            await asyncio.sleep(_HEARTBEAT_S)
        # The node may only be unresponsive, in which case its programs keep running until Slurm reaches it
        # again.
        while await _cancel_steps(self._job_id, self._settings.prefix, self.name):
            await asyncio.sleep(_CANCEL_AGAIN_S)

    async def _call_agent(self, *call: object, silence_s: float = 0.0) -> Any:
        silence_s = silence_s or self._settings.silence_s
        async with self._asking:
            if self.why_lost:
                raise NodeLost(self.why_lost)
            try:
                answer = await unless_silent(self._exchange(call), silence_s)
            except TimeoutError:
                raise self._mark_lost(f"no heartbeat for {silence_s:g} s") from None
        if "error" in answer:
            raise UserError(f"node {self.name}: {answer['error']}")
        return answer["result"]

    async def _read_agent(self, agent: ManagedProcess) -> None:
        """Queue the node agent's replies, then None at EOF. Flag a preemption at once, before the engines exit."""
        try:
            while (record := await _next_record(agent)) is not None:
                if record == NOTICE:
                    self._preempted.set()
                else:
                    self._answers.put_nowait(record)
        finally:
            self._answers.put_nowait(None)

    async def _exchange(self, call: Sequence[object]) -> dict[str, Any]:
        assert self._agent is not None
        self._agent.write_line(json.dumps(call))
        self._num_unanswered += 1
        while (answer := await self._answers.get()) is not None:
            self._num_unanswered -= 1
            if not self._num_unanswered:  # Earlier replies belong to cancelled calls.
                return answer
        raise self._mark_lost(self._agent.log_tail(1) or "its agent ended")

    def _mark_lost(self, why: str) -> NodeLost:
        assert self._agent is not None
        self.why_lost, self._cause = f"node {self.name} is lost: {why}", why
        if self._beating is not None:  # Before the heartbeat starts, the loss surfaces as a startup error.
            self._settings.report(self.why_lost)
        self._agent.kill()
        for step in self._steps:
            step.abandon(self.why_lost)
        return NodeLost(self.why_lost)


class SlurmLauncher:
    """Maps a run's logical nodes to Slurm nodes, replacing lost nodes with spares.

    Args:
        used: The logical nodes that run programs from the start.
        batch_node: The node that runs the driver.
    """

    def __init__(
        self, nodes: Sequence[SlurmNode], used: Iterable[NodeId], batch_node: str, preempted: asyncio.Event
    ) -> None:
        self._all, self._batch_node, self.preempted = nodes, batch_node, preempted
        self._standing_for = dict(zip(sorted(used), nodes, strict=False))

    @property
    def nodes(self) -> list[SlurmNode]:
        """All live nodes, including spares."""
        return [node for node in self._all if not node.why_lost]

    def node(self, node_id: NodeId) -> SlurmNode:
        """Return the machine for a logical node id, assigning a spare if needed or raising NodeLost."""
        known = self._standing_for.get(node_id)
        if known is None or known.why_lost:
            spares = [node for node in self.nodes if node not in self._standing_for.values()]
            if not spares:
                lost = ", ".join(f"{node.name} ({node._cause})" for node in self._all if node.why_lost)
                raise NodeLost(f"the allocation has no spare node to take the place of {lost}")
            known = self._standing_for[node_id] = spares[0]
        return known

    async def roll_call(self) -> None:
        """Ping every node, so that `nodes` excludes any that have just failed."""
        await asyncio.gather(*(node.is_alive() for node in self._all))
        await self._shut_down_if_isolated()

    async def _shut_down_if_isolated(self) -> None:
        """Kill the run's steps on the driver's node if that node reaches neither Slurm nor any other node.

        Slurm will restart the job elsewhere.
        """
        if len(self._all) == 1 or [node.name for node in self.nodes] != [self._batch_node]:
            return
        (own,) = self.nodes
        try:
            await asyncio.to_thread(find_job, own._job_id)
        except UserError:
            with contextlib.suppress(NodeLost, ProcessLookupError):
                agent = await own._call_agent("_pid")
                own._mark_lost("it runs the driver, and reaches neither Slurm nor another node")
                for step in own._steps:
                    step.kill_on_this_host()
                os.kill(agent, signal.SIGKILL)

    async def _watch_isolation(self) -> None:
        while len(self.nodes) > 1:
            await asyncio.sleep(_HEARTBEAT_S)
        while self.nodes:
            await self._shut_down_if_isolated()
            await asyncio.sleep(_CANCEL_AGAIN_S)

    async def check_links(self) -> str:
        """Test that every node can reach a port on every other, and return a summary or raise UserError."""
        nodes = self.nodes
        targets = [(node.address, await node._call_agent("listen")) for node in nodes]
        asked = (
            node._call_agent("first_unreachable", targets, silence_s=_FIRST_REPLY_TIMEOUT_S) for node in nodes
        )
        for node, failure in zip(nodes, await asyncio.gather(*asked), strict=True):
            if failure:
                (address, port), other = targets[failure[0]], nodes[failure[0]]
                raise UserError(
                    f"{node.name} cannot connect to {other.name} at {address}:{port} ({failure[1]})",
                    fix=(
                        "open ",
                        Key("executor.engines.ports"),
                        " between the nodes, or give other addresses in slurm.addresses",
                    ),
                )
        uses = (
            f"{name} uses {env.get('GLOO_SOCKET_IFNAME', 'its default')} for gloo and "
            f"{env.get('NCCL_SOCKET_IFNAME', 'its default').removeprefix('=')} for NCCL"
            for name, env in ((node.name, node._inherited | node._env) for node in nodes)
        )
        return f"every node reaches the others' ports; {', '.join(uses)}"


@contextlib.asynccontextmanager
async def slurm_launcher(
    allocation: Allocation, used: Iterable[NodeId], settings: StepSettings
) -> AsyncIterator[SlurmLauncher]:
    """Start an agent on every node and yield a `SlurmLauncher`, or raise UserError.

    Steps with the run's name prefix are cancelled on exit, and also on entry in case a dead driver left some.
    """
    job_id = allocation.job.job_id
    batch_node = allocation.job.batch_host if allocation.job.is_batch else ""
    if left := await _cancel_steps(job_id, settings.prefix):
        settings.report(f"cancelled steps that a dead driver of this run had left: {', '.join(left)}")
    preempted = asyncio.Event()
    nodes = [SlurmNode(job_id, share, settings, preempted) for share in allocation.nodes]
    try:
        opening = (
            node.open(batch_node, [peer.address for peer in nodes if peer is not node]) for node in nodes
        )
        try:
            await await_all(opening)
        except NodeLost as error:
            raise UserError(
                f"{error}; the nodes must reach each other, and {sys.executable} must run on each; "
                "fix that node, or name it in slurm.exclude"
            ) from None
        launcher = SlurmLauncher(nodes, used, batch_node, preempted)
        watching = asyncio.create_task(launcher._watch_isolation())
        try:
            yield launcher
        finally:
            watching.cancel()
    finally:
        await asyncio.gather(*(node.close() for node in nodes))
        await _cancel_steps(job_id, settings.prefix)
