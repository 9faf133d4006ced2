"""Searching: both backends give the same shape, and whatever goes wrong is a failed call that says what."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager

import pytest
from aiohttp import web
from hypothesis import given
from hypothesis import strategies as st

from executor.tasks.datasets.__main__ import main
from executor.tasks.datasets.corpus import open_corpus
from executor.tasks.environments.failures import failure_of
from executor.tasks.environments.faults import INFRASTRUCTURE
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.tools.search import fts5
from executor.tasks.tools.search.base import Hit, search_tool, shown
from executor.tasks.tools.search.fts5 import Fts5Search, build_index
from executor.tasks.tools.search.searxng import SearxngSearch
from libra.config.tasks.questions import SearxngConfig
from libra.core.errors import UserError
from libra.core.ids import ToolStatus

PAGES = [
    Hit("Paris", "The capital of France has many bridges.", "1"),
    Hit("France", "A country in Europe. Its capital is Paris.", "2"),
    Hit("Rome", "The capital of Italy.", "3"),
]
INDEX = Fts5Search([build_index(PAGES)], "pages")


def call(backend, query, **options):
    settings = {"num_hits": 2, "max_characters": 20} | options
    return asyncio.run(search_tool(backend, query, **settings))


# -- the index ------------------------------------------------------------------------------------------------


def test_the_best_pages_come_first_and_what_is_cut_off_can_be_seen():
    found = call(INDEX, "Which bridges are there in Paris?")
    assert found.status is ToolStatus.SUCCESS
    assert found.payload.splitlines() == [
        "Doc 1 (Title: Paris) The capital of Franc [...]",
        "Doc 2 (Title: France) A country in Europe. [...]",
    ]


@pytest.mark.parametrize(
    ("query", "reason"), [("zebra", "nothing found"), ("?!", "no word"), ("", "no word")]
)
def test_a_search_without_a_result_is_a_failed_call(query, reason):
    found = call(INDEX, query)
    assert found.status is ToolStatus.FAILURE
    assert reason in found.payload


@given(st.text(alphabet=st.sampled_from("\"'*():^-+ NEARandORabc\x00é北"), max_size=30))
def test_any_query_is_searched(query):
    assert call(INDEX, query).payload.startswith(
        ("Doc 1", "[nothing found]", "[search failed: the query has no word]")
    )


ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i), ?, ? FROM n"


def test_a_search_that_takes_too_long_is_a_time_out_and_the_next_one_is_answered(monkeypatch):
    search = Fts5Search([build_index(PAGES)], "pages", time_limit_s=0.05)
    with monkeypatch.context() as slow:
        slow.setattr(fts5, "_QUERY", ENDLESS)
        assert call(search, "paris").status is ToolStatus.TIMEOUT
    assert call(search, "paris").status is ToolStatus.SUCCESS


def test_who_stops_waiting_leaves_the_connection_to_the_others(monkeypatch):
    search = Fts5Search([build_index(PAGES)], "pages", time_limit_s=0.05)

    async def body():
        with monkeypatch.context() as slow:
            slow.setattr(fts5, "_QUERY", ENDLESS)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(search.search("paris", 1), 0.01)
        return await search.search("paris", 1)

    assert len(asyncio.run(body())) == 1


def test_words_that_every_passage_has_count_only_where_there_are_no_others():
    assert call(INDEX, "the capital of a france").payload.count("Doc") == 2
    assert call(INDEX, "is there zebra").status is ToolStatus.FAILURE
    assert call(INDEX, "the").status is ToolStatus.SUCCESS


def test_a_corpus_is_indexed_once_for_all_runs(tmp_path, capsys):
    lines = [
        {"id": 0, "contents": '"Paris"\nIt has bridges.'},
        {"title": "Rome", "text": "No bridge."},
        {"text": "Oslo"},
    ]
    corpus, index = tmp_path / "corpus.jsonl", tmp_path / "corpus.sqlite"
    corpus.write_text("\n".join(map(json.dumps, lines)))
    assert main(["index", str(corpus), str(index)]) == 0
    assert capsys.readouterr().out == f"{index}\n"
    for path in (corpus, index):
        search = Fts5Search(open_corpus(path), str(path))
        assert sorted(asyncio.run(search.search("bridge", 5)), key=lambda hit: hit.title) == [
            Hit("Paris", "It has bridges.", "0"),
            Hit("Rome", "No bridge."),
        ]
        assert asyncio.run(search.check()) == f"{path}: 3 documents, searched by SQLite FTS5"
    with pytest.raises(SystemExit):
        main(["index", str(corpus), str(index)])


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("a.jsonl", "", "the corpus has no document"),
        ("a.jsonl", '{"id": 1}', "a.jsonl:1: has no column text"),
        ("a.jsonl", '{"text": ""}', "a.jsonl:1: text is empty"),
        ("a.sqlite", None, "no such index; make it with"),
        ("a.sqlite", "nothing like it", "is not a search index"),
    ],
)
def test_a_corpus_that_cannot_be_searched_is_refused(tmp_path, name, content, reason):
    if content is not None:
        (tmp_path / name).write_text(content)
    with pytest.raises(UserError, match=reason):
        asyncio.run(Fts5Search(open_corpus(tmp_path / name), name).check())


# -- a server -------------------------------------------------------------------------------------------------

FOUND = {"results": [{"title": "Paris", "content": "a\n city", "url": "u"}, {"title": None}, {}]}
HTML = "<!DOCTYPE html><html></html>"


@asynccontextmanager
async def server(answers, **settings):
    """A server that gives these answers in turn, the last one for ever; and a client of it."""
    asked = []

    async def handle(request):
        asked.append(dict(request.query))
        status, body = answers[min(len(asked), len(answers)) - 1]
        if status == 0:
            await asyncio.sleep(5)
        text = body if isinstance(body, str) else json.dumps(body)
        return web.Response(status=status, text=text, headers={"Location": "/search"})

    app = web.Application()
    app.router.add_get("/search", handle)
    runner = web.AppRunner(app, shutdown_timeout=0.01)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    port = site._server.sockets[0].getsockname()[1]
    client = SearxngSearch(
        SearxngConfig(**({"url": f"http://127.0.0.1:{port}/", "retry_wait_s": 0} | settings))
    )
    try:
        yield client, asked
    finally:
        await client.close()
        await runner.cleanup()


def ask(answers, **settings):
    """The result of one call, and what the server was asked."""

    async def body():
        async with server(answers, **settings) as (client, asked):
            return await search_tool(client, "Paris?", num_hits=2, max_characters=99), asked

    return asyncio.run(body())


def test_a_server_answers_in_the_same_shape():
    found, asked = ask([(200, FOUND)], engines="wikipedia")
    assert (found.status, found.payload) == (
        ToolStatus.SUCCESS,
        "Doc 1 (Title: Paris) a city\nDoc 2 (Title: ) ",
    )
    assert asked == [{"q": "Paris?", "format": "json", "engines": "wikipedia"}]


@pytest.mark.parametrize(
    "passing", [(429, ""), (503, HTML), (200, {"results": [], "unresponsive_engines": [["a", "b"]]})]
)
def test_what_may_pass_is_tried_again(passing):
    found, asked = ask([passing, (200, FOUND)])
    assert found.status is ToolStatus.SUCCESS
    assert len(asked) == 2
    with pytest.raises(EnvironmentFailed) as lasting:
        ask([passing], outage_limit_s=7)
    failure = failure_of(lasting.value, "tool")
    assert (failure.kind, failure.outage_limit_s) == (INFRASTRUCTURE, 7)


@pytest.mark.parametrize(
    ("answer", "status", "words"),
    [
        ((500, ""), ToolStatus.FAILURE, "status 500"),
        ((0, ""), ToolStatus.TIMEOUT, "timed out"),
        ((200, {"results": [], "unresponsive_engines": [["a", "b"]]}), ToolStatus.FAILURE, "nothing found"),
    ],
)
def test_what_only_this_query_causes_is_a_result(answer, status, words):
    found, asked = ask([answer, (200, FOUND), answer], num_tries=1, time_limit_s=0.5)
    assert (found.status, [each["q"] for each in asked]) == (status, ["Paris?", "test", "Paris?"])
    assert words in found.payload


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        ((200, HTML), "answered with a page instead of JSON results: add json to search.formats"),
        ((200, "[]"), "something else instead of JSON"),
        ((200, '{"results": [1]}'), "something else instead of JSON"),
        ((200, "[" * 100_000), "something else instead of JSON"),
        ((403, HTML), "refused JSON with status 403: add json to search.formats"),
        ((404, HTML), "answered with status 404"),
        ((302, ""), "redirects to '/search': set searxng.url"),
    ],
)
def test_a_server_that_is_set_up_wrongly_fails_the_episode_at_once(answer, reason):
    with pytest.raises(EnvironmentFailed, match=reason):
        ask([answer, (200, FOUND)])


@pytest.mark.parametrize(
    ("answer", "reason"), [((200, {"results": []}), "nothing found"), ((400, ""), "400")]
)
def test_a_query_that_finds_nothing_or_is_refused_is_a_failed_call(answer, reason):
    found, asked = ask([answer])
    assert (found.status, len(asked)) == (ToolStatus.FAILURE, 1)
    assert reason in found.payload


def test_operators_are_sent_as_words():
    async def body():
        async with server([(200, FOUND)]) as (client, asked):
            await client.search("!!g Yahoo! :fr <3 !wp a:b", 1)
            return asked

    assert asyncio.run(body())[0]["q"] == "g Yahoo! fr 3 wp a:b"


def test_requests_keep_to_the_rate():
    async def body():
        async with server([(200, FOUND)], max_requests_per_s=50) as (client, asked):
            clock = asyncio.get_running_loop().time
            begin_s = clock()
            await asyncio.gather(*(client.search("a", 1) for _ in range(6)))
            return clock() - begin_s, len(asked)

    elapsed_s, count = asyncio.run(body())
    assert count == 6
    assert elapsed_s >= 5 / 50


def test_a_run_is_refused_without_its_server():
    async def check(answers):
        async with server(answers, num_tries=1) as (client, _):
            return await client.check()

    assert asyncio.run(check([(200, {"results": []})])).endswith("SearXNG answers")
    with pytest.raises(UserError, match=r"http://127.*: answered with a page instead of JSON"):
        asyncio.run(check([(200, HTML)]))
    with pytest.raises(UserError, match=r"status 429: set server\.limiter to false"):
        asyncio.run(check([(200, FOUND)] * 4 + [(429, "")]))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(UserError, match=rf"{url}: no connection .*; start SearXNG there"):
            asyncio.run(_checked(SearxngSearch(SearxngConfig(url, num_tries=1))))


async def _checked(client):
    try:
        return await client.check()
    finally:
        await client.close()


def test_hits_are_shown_one_a_line():
    assert shown([Hit("A", "x\n\ny  z")], 99) == "Doc 1 (Title: A) x y z"
