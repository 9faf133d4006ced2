"""Subclasses of verl's agent loop manager, worker and client, and the Ray actor for Libra's driver.

If Libra only records a job, verl keeps its own client, which `turns.py` observes. If Libra also
routes, every request still passes through verl's load balancer, and the policy only picks the server. The
balancer therefore always knows the servers' loads and can take over at any moment.
"""

import hashlib
import pickle
import threading
import time
from collections import deque
from contextlib import suppress
from contextvars import ContextVar
from copy import copy
from functools import partial
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from verl.trainer.ppo.v1.agent_loop_tq import AgentLoopManagerTQ, AgentLoopWorkerTQ
from verl.workers.rollout.llm_server import LLMServerClient

from executor.verl.driver import Driver, Poll, poll
from executor.verl.job import Job
from executor.verl.link import GroupArrived, Link, Message, Reply, Route
from executor.verl.record import fallback_warning, job_file, mark_fallback, say
from executor.verl.turns import WATCHED, Engines, Sample, ServerLeft, Turn, WatchedSample, harmless, watching
from libra.frameworks.hosted import POLL_S

_START_TIMEOUT_S: Final = 600.0
_MEDIA: Final = ("image_data", "video_data", "audio_data")
_GROUP: Final[ContextVar[list[Any] | None]] = ContextVar("group", default=None)
SAMPLE: Final[ContextVar[Sample | None]] = ContextVar("sample", default=None)
_SERVER: Final[ContextVar[str | None]] = ContextVar("server", default=None)


class DriverActor:
    """The Ray actor that runs Libra's controller for a verl job.

    If Libra routes requests, a thread also polls the inference servers.

    Args:
        balancer: The load balancer of verl, or None if Libra only records.
    """

    def __init__(self, journal: Path, balancer: Any) -> None:
        self._job: Job = pickle.loads(job_file(journal).read_bytes())
        self._balancer = balancer
        self._polls: deque[Poll] = deque(maxlen=1)
        if balancer is None:
            self._driver = Driver(self._job, journal, Poll((), {}, {}))
            return
        self._driver = Driver(self._job, journal, self._poll(is_wanted=True))
        threading.Thread(target=self._keep_polling, daemon=True).start()

    def exchange(self, worker: str, messages: list[Message]) -> Reply:
        """Pass a worker's messages and any new server metrics to the controller. Return routing decisions."""
        polls = [self._polls.pop()] if self._polls else []
        return self._driver.exchange(worker, [*polls, *messages])

    def _poll(self, *, is_wanted: bool) -> Poll:
        servers: Any = ray.get(self._balancer.get_all_servers.remote())
        return poll(servers, reads_counters=is_wanted and self._job.has_counters)

    def _keep_polling(self) -> None:
        with suppress(RayError):  # The load balancer has exited with the job.
            while True:
                time.sleep(POLL_S)
                self._polls.append(self._poll(is_wanted=self._driver.is_busy))


def _pin_servers(balancer: Any) -> None:
    """Make verl's load balancer send a request to a given server if its ID is that server's name.

    This runs inside the balancer's process.
    """
    balancer._request_id_to_server.update({server: server for server in balancer.get_all_servers()})


def _pin_and_acquire(balancer: Any, server: str) -> tuple[str, Any]:
    """Acquire the specified `server` from verl's load balancer, running inside the balancer's process.

    Another server is returned only if `server` has been removed.
    """
    _pin_servers(balancer)
    return balancer.acquire_server(server)


class Client(LLMServerClient):
    """A verl LLM client that lets Libra's routing policy choose the servers for the current trajectory's requests.

    Calls outside a tracked trajectory (the context variable `SAMPLE`) use verl's own routing.
    """

    def __init__(self, config: Any, balancer: Any, driver: Any) -> None:
        super().__init__(config, balancer)
        self._lb_require_acquire_fields = self._lb_require_release_fields = []
        self._driver = driver
        rollout = config.actor_rollout_ref.rollout
        reported_once = {  # The server would report these for only one chunk.
            "enable_rollout_routing_replay": rollout.enable_rollout_routing_replay,
            "mtp": rollout.mtp and rollout.mtp.enable and rollout.mtp.enable_rollout,
        }
        self._keeps_whole = [name for name, is_used in reported_once.items() if is_used]

    def connect(self, engines: Engines) -> Link:
        """Store the servers' generation settings and connect to Libra's driver. Call this in the worker."""
        self._engines = engines
        return _link_to(self._driver, self.config.libra)

    async def generate(self, request_id: str, *, prompt_ids: Any, sampling_params: Any, **more: Any) -> Any:
        """Generate one turn, with Libra's routing policy choosing each request's server and token limit."""
        from verl.utils import normalize_token_ids  # Only routing needs it.

        request = partial(super().generate, request_id)
        if (sample := SAMPLE.get()) is None:
            return await request(prompt_ids=prompt_ids, sampling_params=sampling_params, **more)

        async def send(route: Route | None, context: list[int], sampling: dict[str, Any]) -> Any:
            given = more | ({"priority": route.priority} if route and route.priority else {})
            token = _SERVER.set(route and route.server)
            try:
                return await request(prompt_ids=context, sampling_params=sampling, **given)
            except RayError:
                if route and route.server not in await self._load_balancer.get_all_servers.remote():
                    raise ServerLeft from None
                raise
            finally:
                _SERVER.reset(token)

        prompt = prompt_ids if isinstance(prompt_ids, list) else normalize_token_ids(prompt_ids)
        keeps_whole = [*self._keeps_whole, *(name for name in _MEDIA if more.get(name) is not None)]
        return await sample.generate(Turn(self._engines, prompt, sampling_params, keeps_whole), send)

    async def _acquire_server(self, request_id: str, **extra: Any) -> tuple[str, Any]:
        if (wanted := _SERVER.get()) is None:
            return await super()._acquire_server(request_id, **extra)
        server, handle = await super()._acquire_server(wanted)
        # The balancer may just have forgotten the sticky ID, so retry with a costlier call.
        if server != wanted:
            self._release_server(server)
            server, handle = await self._load_balancer.__ray_call__.remote(_pin_and_acquire, wanted)
        if server != wanted:
            self._release_server(server)
            raise ServerLeft
        return server, handle


class Worker(AgentLoopWorkerTQ.__ray_actor_class__):
    """A verl agent loop worker that reports each prompt's group of samples, and their rewards, to Libra.

    The LLM client cannot report them, because it never sees them. Validation rollouts are left to verl.
    """

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        client, self._routes = self.llm_client, self.config.libra.routes
        if self._routes:
            self._link = client.connect(self._engines())
            return
        self._link = _link_to(client.libra_driver, self.config.libra)
        with harmless(self._link):
            client.__class__ = watching(type(client), LLMServerClient)

    def _engines(self) -> Engines:
        from verl.workers.rollout.utils import get_max_position_embeddings  # Only routing needs it.

        rollout, model = self.rollout_config, self.model_config
        listed = getattr(model.generation_config, "eos_token_id", None) or []
        eos = frozenset([self.tokenizer.eos_token_id, *([listed] if isinstance(listed, int) else listed)])
        longest = rollout.max_model_len or get_max_position_embeddings(model.hf_config)
        lengths = rollout.prompt_length, rollout.response_length, longest
        return Engines(*lengths, eos, rollout.ignore_eos, self.tokenizer.decode)

    def _group(self, prompt: dict[str, Any], trajectory: Any) -> list[Any]:
        """Report a new prompt to Libra, and return one object per sample that reports the sample's turns.

        The list is empty for a validation prompt, or if the connection to Libra is closed.
        """
        if not self._link.is_open or trajectory["validate"]:
            return []
        uid, size = str(prompt["uid"]), int(prompt.get("__rollout_n__", self.rollout_config.n))
        digest = hashlib.sha256(ascii(prompt.get("raw_prompt", uid)).encode()).digest()
        version = int(trajectory["step"]) - 1
        self._link.tell(GroupArrived(uid, int.from_bytes(digest[:6]), size, version))
        if self._routes:
            return [Sample(self._link, (uid, index)) for index in range(size)]
        return [WatchedSample(self._link, (uid, index), version) for index in range(size)]

    async def _run_prompt(self, prompt: dict[str, Any], *arguments: Any, **more: Any) -> None:
        samples: list[Any] = []
        with harmless(self._link):
            samples = self._group(prompt, more["trajectory"])
        _GROUP.set(samples)
        try:
            await super()._run_prompt(prompt, *arguments, **more)
        finally:
            for sample in samples:
                self._end(sample)

    async def _run_agent_loop(self, *arguments: Any, **row: Any) -> Any:
        sample, samples = None, _GROUP.get()
        with harmless(self._link):
            sample = samples[row["session_id"]] if samples else None
        (SAMPLE if self._routes else WATCHED).set(sample)
        try:
            return await super()._run_agent_loop(*arguments, **row)
        finally:
            self._end(sample)

    async def _agent_loop_postprocess(self, output: Any, *arguments: Any, **row: Any) -> Any:
        result = await super()._agent_loop_postprocess(output, *arguments, **row)
        outputs = output if isinstance(output, list) else [output]
        if outputs:
            self._end(SAMPLE.get() or WATCHED.get(), getattr(outputs[-1], "reward_score", None))
        return result

    def _end(self, sample: Sample | WatchedSample | None, reward: float | None = None) -> None:
        if sample is not None:
            with harmless(self._link):
                sample.end(reward)


class Manager(AgentLoopManagerTQ):
    """A verl agent loop manager that starts Libra's driver, or keeps verl's own workers if that fails."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        if (client := start_driver(self.config, self.llm_client)) is not None:
            self.llm_client, self.agent_loop_workers_class = client, ray.remote(Worker)


def start_driver(config: Any, client: Any) -> Any:
    """Start Libra's driver actor and return an LLM client that uses it, or warn and return None.

    Args:
        client: The trainer's own LLM client.
    """
    settings, driver = config.libra, None
    try:
        balancer = client._load_balancer if settings.routes else None
        driver = _remote_on_launch_node(DriverActor, settings).remote(Path(settings.journal), balancer)
        calls = [driver.exchange.remote("", [])]
        calls += [balancer.__ray_call__.remote(_pin_servers)] if balancer else []
        ray.get(calls, timeout=_START_TIMEOUT_S)
    except Exception as error:
        reason = (str(error).strip() or repr(error)).splitlines()[-1]
        _fall_back(driver, settings, f"Libra's driver did not start ({reason})")
        return None
    if settings.routes:
        return Client(config, balancer, driver)
    client = copy(client)
    client.libra_driver = driver
    return client


def _link_to(driver: Any, settings: Any) -> Link:
    exchange = partial(driver.exchange.remote, uuid4().hex)
    return Link(exchange, settings.timeout_s, partial(_fall_back, driver, settings))


def _fall_back(driver: Any, settings: Any, reason: str) -> None:
    """Log a warning and kill Libra's failed or hung Ray actor, so that all workers continue without it."""
    say(f"WARNING: {fallback_warning(reason, routes=settings.routes)}")
    with suppress(Exception):  # The job must continue, whatever state Ray is in.
        _remote_on_launch_node(mark_fallback, settings).remote(
            Path(settings.journal), reason, routes=settings.routes
        )
        ray.kill(driver)


def _remote_on_launch_node(code: Any, settings: Any) -> Any:
    """Wrap a class or function with `ray.remote`, pinned to the node that launched verl.

    The run record is on that node, so no shared disk is needed.
    """
    nodes = [each for each in ray.nodes() if each["Alive"] and each["NodeManagerHostname"] == settings.host]
    strategy = NodeAffinitySchedulingStrategy(nodes[0]["NodeID"], soft=False) if nodes else "DEFAULT"
    return ray.remote(code).options(num_cpus=0, scheduling_strategy=strategy)
