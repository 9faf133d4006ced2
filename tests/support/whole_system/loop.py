"""An event loop on virtual time that has no sockets, threads or real signals, so a run repeats exactly."""

import asyncio
import math
import selectors

_COLLECT_S = 0.002
_INSTANT_S = 1e-8


class JumpingLoop(asyncio.SelectorEventLoop):
    """Jumps to the next timer whenever nothing is ready."""

    def __init__(self):
        self.now_s = 0.0
        self._handlers, self._instants = {}, set()
        super().__init__(_JumpingSelector(self))

    def time(self):
        return self.now_s

    def call_later(self, delay, callback, *arguments, context=None):
        """Skip the 2 ms in which a weight transfer collects its replicas. The simulator has no such wait."""
        delay = _INSTANT_S if delay == _COLLECT_S else delay
        return super().call_later(delay, callback, *arguments, context=context)

    def call_at(self, when, callback, *arguments, context=None):
        """Make timers of the same instant fire in the order in which they were set, as the simulator's do."""
        while when in self._instants:
            when = math.nextafter(when, math.inf)
        self._instants.add(when)
        return super().call_at(when, callback, *arguments, context=context)

    def run_in_executor(self, executor, function, *arguments):
        """Call the function at once, and report its result in the next iteration."""
        future = self.create_future()
        try:
            result = function(*arguments)
        except Exception as error:
            future.set_exception(error)
        else:
            self.call_soon(lambda: future.done() or future.set_result(result))
        return future

    def add_signal_handler(self, number, callback, *arguments):
        self._handlers[number] = callback, *arguments

    def send_signal(self, number):
        """Call the handler that the code on this loop has registered."""
        self.call_soon(*self._handlers[number])


class _JumpingSelector(selectors.SelectSelector):
    def __init__(self, loop):
        super().__init__()
        self._loop = loop

    def select(self, timeout=None):
        self._loop.now_s += 1.0 if timeout is None else timeout
        return []
