"""The `libra record` command, which records a workload trace from an agent's model calls.

The trace is saved every few seconds, so a kill loses only the latest calls.
"""

import argparse
import asyncio
import os
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

import aiohttp
from aiohttp import web

from executor.tasks.agents.endpoint import Endpoint
from executor.tasks.agents.proxy import Proxy
from executor.tasks.agents.runner import AgentRunner
from executor.tasks.agents.trace import Trace, Trajectory
from executor.tasks.datasets.loading import load
from executor.tasks.tools.result import EnvironmentFailed
from libra.config.tasks.agent import MAX_BODY_BYTES, AgentConfig
from libra.core.errors import UserError
from libra.system import atomic

_SAVE_S: Final = 5.0
_CONNECT_S: Final = 30.0
_CONCURRENCY: Final = 8
_SESSION_HEADER: Final = "X-Session-ID"


def record(args: argparse.Namespace, say: Callable[[str], None]) -> int:
    """Record agents' model calls until they finish or a signal arrives, and return the exit status.

    Raises:
        UserError: If the arguments are invalid, or nothing was recorded.
    """
    args.out.parent.mkdir(parents=True, exist_ok=True)
    atomic.partial_path(args.out).touch()  # Detect an unwritable directory before doing any work.
    atomic.partial_path(args.out).unlink()
    recorder = _Recorder(args, say)
    try:
        asyncio.run(recorder.run())
    finally:
        recorder.save()
    trace, kept = recorder.trace, recorder.trace.kept
    for problem, count in recorder.problems.items():
        say(f"warning: {count:,} in all: {problem}")
    if not kept:
        raise UserError(f"no trajectory was recorded, so {args.out} was not written")
    if count := trace.counts["estimated"]:
        say(
            f"warning: the server sent no usage for {count:,} calls; their tokens are estimated as characters / 4"
        )
    say(
        f"recorded {len(kept):,} trajectories with {sum(len(each.rows) for each in kept):,} calls in {args.out}; "
        f"{trace.counts['merged']:,} extended an earlier call, and {trace.counts['forked']:,} rewrote the history"
    )
    return 0


class _Recorder:
    def __init__(self, args: argparse.Namespace, say: Callable[[str], None]) -> None:
        self._args, self._say = args, say
        self._max_body_bytes = args.max_body_bytes or MAX_BODY_BYTES
        self.trace = Trace()
        self.problems: Counter[str] = Counter()
        self._num_saved = 0

    def save(self) -> None:
        if (count := sum(len(each.rows) for each in self.trace.kept)) > self._num_saved:
            atomic.write_file(self._args.out, self.trace.as_csv())
            self._num_saved = count

    async def run(self) -> None:
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_S)
        connector, jar = aiohttp.TCPConnector(limit=0), aiohttp.DummyCookieJar()
        async with aiohttp.ClientSession(
            connector=connector, timeout=timeout, cookie_jar=jar, read_bufsize=self._max_body_bytes
        ) as session:
            work = asyncio.create_task(self._run_agents(session) if self._args.data else self._serve(session))
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, work.cancel)
            while not (await asyncio.wait([work], timeout=_SAVE_S))[0]:
                self.save()
            with suppress(asyncio.CancelledError):
                work.result()

    def _warn(self, kind: str, why: str) -> None:
        count = self.problems[kind] = self.problems[kind] + 1
        if count.bit_count() == 1:
            self._say(f"warning: {kind} ({count} so far): {why}")

    def _proxy(self, session: aiohttp.ClientSession, api_key: str | None) -> Proxy:
        return Proxy(session, self._args.upstream, api_key, partial(self._warn, "a call was not recorded"))

    async def _serve(self, session: aiohttp.ClientSession) -> None:
        proxy = self._proxy(session, None)

        async def handle(http: web.BaseRequest, data: bytes) -> web.StreamResponse:
            name = http.headers.get(_SESSION_HEADER, "")
            return await proxy.forward(http, data, partial(self.trace.add, session=name))

        try:
            endpoint = Endpoint(self._max_body_bytes, self._args.port or 0, handle)
        except OSError as error:
            raise UserError(
                f"--port {self._args.port}: {os.strerror(error.errno or 0)}; choose another"
            ) from None
        try:
            await endpoint.start()
            self._say(
                f"recording; run your agent with OPENAI_BASE_URL={endpoint.base_url} and end with Ctrl-C"
            )
            await asyncio.Event().wait()
        finally:
            await endpoint.close()

    async def _run_agents(self, session: aiohttp.ClientSession) -> None:
        args, variable = self._args, self._args.api_key_variable
        if variable and not os.environ.get(variable):
            raise UserError("--api-key-variable: no such variable is set; give its name, not the key itself")
        proxy = self._proxy(session, os.environ[variable].strip() if variable else "")
        limits: dict[str, Any] = {"max_body_bytes": self._max_body_bytes} | (
            {"timeout_s": args.timeout_s} if args.timeout_s else {}
        )
        try:
            config = AgentConfig(function=args.function or "", command=args.command or "", **limits)
        except ValueError as error:
            raise UserError(f"--{error}") from None
        rows = load(args.data, lambda row: row.values).items[: args.limit]
        waiting = (pair for pair in enumerate(rows) for _ in range(args.samples or 1))
        runner = AgentRunner(config)
        runner.log_path, runner.hidden_variables = args.out.with_suffix(".log"), (variable,)
        try:
            await runner.start()
            self._say(
                f"running {len(rows) * (args.samples or 1):,} trajectories; their output is in {runner.log_path}"
            )
            count = args.concurrency or _CONCURRENCY
            await asyncio.gather(*(self._work(runner, config, proxy, waiting) for _ in range(count)))
        finally:
            await runner.close()

    async def _work(
        self,
        runner: AgentRunner,
        config: AgentConfig,
        proxy: Proxy,
        waiting: Iterator[tuple[int, dict[str, Any]]],
    ) -> None:
        for task, row in waiting:
            trajectory = Trajectory(str(task))
            handler = partial(proxy.forward, on_answer=partial(self.trace.add, trajectory=trajectory))
            try:
                async with asyncio.timeout(config.timeout_s):
                    reward = await runner.run(row, handler)
                if not trajectory.rows:
                    raise runner.failure("none of its calls was answered")
            except (EnvironmentFailed, TimeoutError) as error:
                why = str(error) or f"it took more than --timeout-s, {config.timeout_s:g} s"
                self._warn("a trajectory failed and was left out", why)
            else:
                self.trace.finish(trajectory, reward, asyncio.get_running_loop().time())
