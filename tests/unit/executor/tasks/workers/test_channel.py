"""The channel to a worker, whose other end the test plays."""

import asyncio
import gc
import pickle
import socket
from types import SimpleNamespace

import pytest

from executor.tasks.workers import frames
from executor.tasks.workers.channel import Channel, WorkerLost


class Worker:
    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    async def receive(self):
        request_id, body = await frames.read_frame(self.reader.readexactly)
        return request_id, pickle.loads(body)

    def reply(self, request_id, reply):
        self.writer.write(frames.reply_frame(request_id, reply))


def talking(body):
    """What `body(channel, worker)` returns. Replies are limited to 100 bytes."""

    async def run():
        ours, theirs = socket.socketpair()
        channel = Channel(await asyncio.open_connection(sock=ours), max_reply_bytes=100)
        worker = Worker(*await asyncio.open_connection(sock=theirs))
        try:
            return await asyncio.wait_for(body(channel, worker), 30)
        finally:
            channel.close()
            worker.writer.close()

    return asyncio.run(run())


def test_replies_reach_their_requests_in_any_order():
    async def body(channel, worker):
        channel.tell("ignored")
        replies = asyncio.gather(channel.ask("a"), channel.ask("b"))
        for request_id, request in reversed([await worker.receive() for _ in range(3)]):
            worker.reply(request_id, request.upper())
        return await replies, channel.num_pending

    assert talking(body) == (["A", "B"], 0)


@pytest.mark.parametrize(("limit_s", "error"), [(None, asyncio.CancelledError), (0.01, TimeoutError)])
def test_an_abandoned_request_is_cancelled_and_stays_pending_until_the_worker_replies(limit_s, error):
    async def body(channel, worker):
        call = asyncio.create_task(channel.ask("slow", limit_s))
        request_id, _ = await worker.receive()
        if limit_s is None:
            call.cancel()
        with pytest.raises(error):
            await call
        assert await worker.receive() == (request_id, None)
        assert channel.num_pending == 1
        worker.reply(request_id, "stopped")
        await channel.wait_idle(20)
        return channel.num_pending, channel.is_open

    assert talking(body) == (0, True)


@pytest.mark.parametrize(
    "sent",
    [b"", frames.reply_frame(0, "cut")[:-1], frames.reply_frame(0, "x" * 100), frames.request_frame(0, "a")],
    ids=["nothing", "half a reply", "too long", "a pickle"],
)
def test_without_a_valid_reply_all_requests_fail_and_later_ones_too(sent):
    async def body(channel, worker):
        calls = asyncio.gather(channel.ask("a"), channel.ask("b"), return_exceptions=True)
        await worker.receive()
        worker.writer.write(sent)
        worker.writer.write_eof()
        assert [type(each) for each in await calls] == [WorkerLost] * 2
        with pytest.raises(WorkerLost):
            await channel.ask("c")
        return channel.is_open

    assert talking(body) is False


def test_a_lost_node_fails_the_requests_although_its_connection_stays_open():
    async def body(channel, worker):
        call = asyncio.create_task(channel.ask("a"))
        await worker.receive()
        channel.close_when_lost(SimpleNamespace(nodes=[]), "lost node")
        with pytest.raises(WorkerLost):
            await call

    talking(body)


def test_a_closed_channel_that_is_garbage_collected_leaves_no_pending_task(caplog):
    async def body():
        ours, theirs = socket.socketpair()
        with theirs:
            channel = Channel(await asyncio.open_connection(sock=ours))
            await asyncio.sleep(0)
            channel.close()
            del channel
            gc.collect()

    gc.collect()  # Earlier tests may have left pending tasks.
    caplog.clear()
    asyncio.run(body())
    assert not caplog.messages


def test_a_shutdown_waits_for_the_worker_to_disconnect():
    async def body(channel, worker):
        closing = asyncio.create_task(channel.shut_down(20))
        assert await worker.reader.read() == b""
        assert not closing.done()
        worker.writer.close()
        await closing
        return channel.is_open

    assert talking(body) is False
