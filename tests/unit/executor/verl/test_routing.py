"""Routing and recording inside a verl job, on stand-ins: results stay the same, whatever goes wrong."""

import asyncio
import http.server
import sys
import threading

import pytest

import sim
from benchmarks.frameworks import verl_calls
from executor.verl.driver import Poll, poll
from executor.verl.link import Called, GroupArrived, Link
from executor.verl.turns import WATCHED, Turn, WatchedSample, watching
from tests.support.verl_stand_in import ENGINES, FAULTY, Job, answer, prompt_of, tokens_of, whole_answers


def faulty(tmp_path, timeout_s=60.0, **config):
    return Job(tmp_path / "out", policy=FAULTY, config=config, timeout_s=timeout_s)


def replays(job):
    result = sim.replay(job.out)
    return result.num_events > 0 and result.difference == ""


def test_the_record_has_groups_turns_tool_waits_versions_and_rewards(tmp_path):
    job = Job(tmp_path / "out")

    async def episode(sample, number):
        first = await job.call(sample, prompt_of(number))
        await asyncio.sleep(0.02)
        second = await job.call(sample, prompt_of(number) + first.token_ids + [5, 5, 5])
        sample.end(number / 2)
        return len(first.token_ids) + len(second.token_ids)

    async def main():
        lengths = []
        for job.version in (7, 8):
            samples = job.submit(1, job.version)
            lengths += await asyncio.gather(*map(episode, samples, range(8)))
            await job.settle()
        return lengths

    lengths, run = asyncio.run(main()), job.record()
    rows, turns = run.trajectories.sort_values("trajectory_id"), run.turns
    assert rows["output_tokens"].tolist() == lengths
    assert rows["reward"].tolist() == [number / 2 for number in range(8)] * 2
    assert (rows["group_id"].tolist(), rows["version_last"].tolist()) == (
        [0] * 8 + [1] * 8,
        [7] * 8 + [8] * 8,
    )
    firsts = turns[turns["turn"] == 0]
    assert (set(firsts["payload_tokens"]), len(turns)) == ({3}, 32)
    assert firsts["tool_latency_s"].min() > 0
    assert set(turns.groupby("trajectory_id")["replica_id"].nunique()) == {1}
    assert firsts["replica_id"].nunique() == 8
    assert (run.manifest["exit_reason"], run.manifest["warnings"], run.manifest["notes"]) == (
        "completed",
        [],
        [],
    )
    assert replays(job)


@pytest.mark.parametrize("chunk", [1, 3])
@pytest.mark.parametrize(
    ("sampling", "is_cut"),
    [
        ({}, True),
        ({"max_tokens": 6}, True),
        ({"ignore_eos": True}, True),
        ({"stop_token_ids": [4, 5]}, True),
        ({"stop": ["c"]}, True),
        ({"stop": [a + b for a in "abcdef" for b in "ghijkl"]}, True),
        ({"seed": 1}, False),
        ({"frequency_penalty": 0.5}, False),
    ],
)
def test_chunked_answers_equal_whole_ones(tmp_path, chunk, sampling, is_cut):
    job = faulty(tmp_path, chunk=chunk)
    outputs = asyncio.run(job.step(**sampling))
    assert tokens_of(outputs) == whole_answers(32, **sampling)
    assert all(each.log_probs == [-float(token) for token in each.token_ids] for each in outputs)
    assert sum(each.num_preempted for each in outputs) == job.requests.total()
    assert (job.requests.total() > 32, job.requests[None]) == (is_cut, 0)


def test_a_turn_with_an_image_stays_whole_and_one_across_a_weight_load_names_both_versions(tmp_path):
    job = faulty(tmp_path, chunk=2)

    async def send(*request):
        job.version += 1
        return await job.send(*request)

    async def main():
        first, second = job.submit(1)[:2]
        await first.generate(Turn(ENGINES, [1], {"ignore_eos": True}, ["image_data"]), send)
        return await second.generate(Turn(ENGINES, [1], {"ignore_eos": True, "max_tokens": 6}), send)

    assert asyncio.run(main()).extra_fields == {
        "min_global_steps": 2,
        "max_global_steps": 4,
        "global_steps": 4,
    }


@pytest.mark.parametrize("after", [7_000, 10**9])
def test_five_thousand_calls_finish_despite_cancellations_a_removed_server_and_a_policy_that_raises(
    tmp_path, after
):
    job = faulty(tmp_path, fault="raises", after=after, chunk=16)

    async def main():
        tasks = [asyncio.create_task(job.single_turn(each, i)) for i, each in enumerate(job.submit(625))]
        for task in tasks[::50]:
            await asyncio.sleep(0)
            task.cancel()
            if job.requests and "server3" in job.servers:
                job.servers.remove("server3")
        outputs = await asyncio.gather(*tasks, return_exceptions=True)
        await job.settle()
        return outputs

    outputs, wanted, run = asyncio.run(main()), whole_answers(5_000), job.record()
    cancelled = {i for i, each in enumerate(outputs) if isinstance(each, asyncio.CancelledError)}
    assert set() < cancelled <= set(range(0, 5_000, 50))
    assert [i for i in range(5_000) if i not in cancelled and outputs[i].token_ids != wanted[i]] == []
    assert (run.events["type"] == "ReplicaStopped").sum() == 1
    assert (run.trajectories["place"] == "dropped").any()
    assert bool(job.requests[None]) == bool(run.manifest["warnings"]) == (after == 7_000)
    assert replays(job)


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ("raises", "ZeroDivisionError: on purpose"),
        ("holds", "turns for 0.05 s while 8 servers were idle"),
        ("no_such_replica", "names an unknown replica"),
        ("copies", "cannot serve MigrateTrajectory of Faulty"),
    ],
)
def test_a_faulty_policy_loses_no_sample_and_the_record_says_so(tmp_path, capsys, fault, said):
    job = faulty(tmp_path, fault=fault, after=40)
    job.driver._timeout_s = 0.05
    assert tokens_of(asyncio.run(job.step())) == whole_answers(32)
    assert said in capsys.readouterr().err
    (warning,) = job.record().manifest["warnings"]
    assert warning.startswith("routing fell back to verl's own")
    assert said in warning
    assert replays(job)


def test_a_full_disk_loses_no_sample_and_the_record_says_so(tmp_path):
    job = faulty(tmp_path)

    async def main():
        await job.step()
        job.driver._journal.close()
        with open("/dev/full", "ab") as job.driver._journal:
            return await job.step()

    assert tokens_of(asyncio.run(main())) == whole_answers(32)
    run = job.record()
    assert "No space left on device" in run.manifest["warnings"][0]
    assert len(run.trajectories) == 32


@pytest.mark.parametrize(("error", "said"), [(None, "did not return within 0.01 s"), (EOFError, "EOFError")])
def test_a_driver_that_hangs_or_dies_leaves_every_turn_to_verl(error, said):
    async def exchange(messages):
        if error:
            raise error
        await asyncio.Event().wait()

    async def main():
        link = Link(exchange, 0.01, failures.append)
        return [
            *await asyncio.gather(*(link.ask(Called(("g", i), 1)) for i in range(2))),
            await link.ask(None),
        ]

    failures = []
    assert asyncio.run(main()) == [None] * 3
    assert [said in each for each in failures] == [True]


def test_samples_that_fail_are_dropped_from_the_record_and_keep_no_place(tmp_path):
    job = Job(tmp_path / "out", policy="load_balance", config={"max_queue_length": 1})

    async def fail(*_):
        raise ConnectionError

    async def main():
        samples = job.submit(2)
        samples[0].end()  # It made no call.
        with pytest.raises(ConnectionError):
            await samples[1].generate(Turn(ENGINES, [1], {}), fail)
        again = await job.call(samples[1], [1])
        await asyncio.gather(*(job.call(each, [1]) for each in samples[2:10]))  # They fill the replicas.
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(job.call(samples[10], [1]), 0.05)
        for each in samples[1:11]:
            each.end(1.0)
        await asyncio.gather(*map(job.single_turn, samples[11:], range(5)))
        await job.settle()
        return again

    assert asyncio.run(main()).token_ids == answer([1], {}).token_ids
    rows = job.record().trajectories.set_index("trajectory_id")
    assert sorted(rows.index[rows["place"] == "dropped"]) == [0, 1, 10]
    assert ((rows["place"] == "finished").sum(), job.requests[None]) == (13, 1)
    assert replays(job)


def test_a_second_call_of_a_sample_at_once_is_left_to_verl(tmp_path):
    job = Job(tmp_path / "out")

    async def main():
        sample = job.submit(1)[0]
        return await asyncio.gather(job.call(sample, prompt_of(0)), job.call(sample, prompt_of(1)))

    assert tokens_of(asyncio.run(main())) == whole_answers(2)
    assert job.requests == {"server0": 1, None: 1}


def test_a_finished_trajectory_stays_in_the_view_until_its_group_has_ended(tmp_path):
    job = Job(tmp_path / "out")

    async def main():
        samples = job.submit(1)
        await job.single_turn(samples[0], 0)
        await job.call(samples[1], [1])  # Its route comes after the report of the first one's end.
        return job.driver._view.trajectories[0].place

    assert asyncio.run(main()) == "finished"


def test_the_default_counts_requests_as_verl_does_and_not_samples_that_run_a_tool(tmp_path):
    job = Job(tmp_path / "out")

    async def main():
        _, *others = job.submit(2)
        busy = await job.links[0].ask(Called(("0", 0), 1))
        for sample in others:
            await job.call(sample, [1])
        return busy.server

    assert asyncio.run(main()) not in job.requests
    assert job.requests.total() == 15


def test_a_server_that_comes_back_serves_again(tmp_path):
    job = Job(tmp_path / "out")

    async def main():
        job.driver.exchange("", [Poll(job.servers[1:], {}, {})])
        await job.step()
        before = job.requests["server0"]
        job.driver.exchange("", [Poll(job.servers, {}, {})])
        await job.step()
        return before

    assert asyncio.run(main()) == 0 < job.requests["server0"]


@pytest.mark.parametrize("policy", ["cmlfq_cost", "la_mlfq", "srpt", "libra.methods.pace:PaceRouter"])
def test_other_routers_serve_a_job_and_replay(tmp_path, policy):
    job = Job(tmp_path / "out", policy=policy)
    assert tokens_of(asyncio.run(job.step())) == whole_answers(32)
    assert (job.record().manifest["warnings"], job.requests[None]) == ([], 0)
    assert not job.driver._view.trajectories
    assert replays(job)


def test_the_counters_of_the_servers_that_answer_reach_the_record(tmp_path):
    class Metrics(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(
                b'vllm:num_requests_waiting 3\nvllm:cache_config_info{block_size="16",num_gpu_blocks="9"} 1'
            )

    with http.server.HTTPServer(("127.0.0.1", 0), Metrics) as server:
        threading.Thread(target=server.handle_request).start()
        name = f"127.0.0.1:{server.server_port}"
        found = poll([name], reads_counters=True)
    assert poll([name], reads_counters=True) == Poll([name], {}, {})
    job = Job(tmp_path / "out")

    async def main():
        job.submit(1)
        while not job.driver.is_busy:
            await asyncio.sleep(0)
        job.driver.exchange("", [found])

    asyncio.run(main())
    ready, sampled = [step.event for step in job.record().steps()][-2:]
    assert (ready.kv_capacity_tokens, sampled.replica_ids, sampled.num_waiting) == (144, (8,), (3,))


def test_memory_does_not_grow_with_the_steps(tmp_path):
    # The event loop's cancelled timers come and go, which is up to 15 bytes a request in so short a run.
    assert asyncio.run(verl_calls.growth_bytes(tmp_path, 8, 16)) < sys.getsizeof(1000)


def test_a_worker_that_blocks_for_longer_than_the_limit_is_no_hung_policy(monkeypatch):
    clock, failures = [0.0], []
    monkeypatch.setattr("time.monotonic", lambda: clock[0])

    async def exchange(messages):
        for _ in range(3):
            clock[0] += 1000.0  # The worker's own code blocks its loop while the answer is on its way.
            for _ in range(10):
                await asyncio.sleep(0)
        return [(each.key, "route") for each in messages]

    async def main():
        return await Link(exchange, 60.0, failures.append).ask(Called(("g", 0), 1))

    assert (asyncio.run(main()), failures) == ("route", [])


def test_a_silence_of_the_workers_is_no_stall_of_the_policy(tmp_path):
    job = faulty(tmp_path, fault="holds", after=0)
    job.driver.exchange("worker", [GroupArrived("g", 0, 1, 0), Called(("g", 0), 4)])
    job.driver._began_s -= 1000.0
    assert job.driver.exchange("worker", []) == []
    for _ in range(60):
        job.driver._began_s -= 1.0
        job.driver.exchange("worker", [])
    assert "has held 1 turns" in job.record().manifest["warnings"][0]


def test_a_fault_in_watching_a_call_ends_the_record_and_not_the_call(tmp_path):
    class Client:
        async def _acquire_server(self):
            return "server0", None

        async def generate(self, prompt_ids):
            await self._acquire_server()
            return "an answer without the fields of verl's"

    async def main():
        job.links[0].tell(GroupArrived("g", 0, 1, 0))
        WATCHED.set(WatchedSample(job.links[0], ("g", 0), 0))
        return await watching(Client, Client)().generate(prompt_ids=[1])

    job = Job(tmp_path / "out")
    assert asyncio.run(main()) == "an answer without the fields of verl's"
    assert ["AttributeError" in each for each in job.failures] == [True]


def test_a_server_that_was_never_polled_joins_the_record_with_its_first_request(tmp_path):
    """A job that is only recorded polls no server."""
    job = Job(tmp_path / "out")
    job.driver.exchange("worker", [GroupArrived("g", 0, 1, 0), Called(("g", 0), 5, "unpolled")])
    run = job.record()
    assert run.manifest["warnings"] == []
    assert (run.events["type"] == "ReplicaReady").sum() == len(job.servers) + 1
