"""Search against a real server: Debian's `searx`, whose JSON API is SearXNG's, over a local file instead of the web.

Skipped where the package is not installed (`apt-get install searx`), unless REQUIRE_SEARX is set, as in CI.
"""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import time
import urllib.request
from pathlib import Path

import pytest

from executor.system.launchers.network import reserve_port
from executor.tasks.builtin.search_r1 import SearchR1
from executor.tasks.datasets import samples
from executor.tasks.datasets.corpus import page_of
from executor.tasks.datasets.rows import Row
from executor.tasks.tools.search.base import search_tool
from executor.tasks.tools.search.fts5 import build_index
from executor.tasks.tools.search.searxng import SearxngSearch
from libra.config.tasks.questions import SearchR1Config, SearxngConfig
from libra.core.ids import ToolStatus

pytestmark = [pytest.mark.real, pytest.mark.installs]
PYTHON = "/usr/bin/python3"
COUNT = 8


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """Of a server that searches the made-up corpus."""
    folder = tmp_path_factory.mktemp("searx")
    place = subprocess.run(
        [PYTHON, "-c", "import importlib.util as u; print(u.find_spec('searx').origin)"],
        capture_output=True,
        text=True,
    )
    if place.returncode:
        assert not os.environ.get("REQUIRE_SEARX"), f"Debian's searx is not installed: {place.stderr}"
        pytest.skip("Debian's searx is not installed")
    build_index(
        (page_of(Row(row)) for row in samples.corpus_rows(COUNT, 0)), folder / "corpus.sqlite"
    ).close()
    port = reserve_port("127.0.0.1")
    settings = folder / "settings.yml"
    settings.write_text(json.dumps(_settings(Path(place.stdout.strip()), folder / "corpus.sqlite", port)))
    variables = os.environ | {"SEARX_SETTINGS_PATH": str(settings)}
    with (folder / "log").open("w") as log:
        server = subprocess.Popen(
            [PYTHON, "-m", "searx.webapp"], env=variables, stdout=log, stderr=log, start_new_session=True
        )
    try:
        _wait(f"http://127.0.0.1:{port}/", server, folder / "log")
        yield f"http://127.0.0.1:{port}"
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def _settings(module, database, port):
    """Debian's example with one engine. JSON is YAML."""
    shared = module.parents[4] / "share/python3-searx"
    engine = {
        "name": "corpus", "engine": "sqlite", "shortcut": "c", "categories": "general", "database": str(database),
        "query_str": "SELECT title, url, text AS content FROM pages WHERE pages MATCH :query ORDER BY rank",
        "result_template": "default.html", "timeout": 5.0,
    }  # fmt: skip
    return {
        "general": {"debug": False, "instance_name": "searx", "contact_url": False, "enable_stats": False},
        "brand": dict.fromkeys(("git_url", "git_branch", "issue_url", "docs_url", "public_instances"), ""),
        "search": {"safe_search": 0, "autocomplete": "", "default_lang": "en", "ban_time_on_fail": 0,
                   "max_ban_time_on_fail": 0, "formats": ["html", "json"]},
        "server": {"port": port, "bind_address": "127.0.0.1", "secret_key": "for a test", "base_url": False,
                   "image_proxy": False, "http_protocol_version": "1.0", "method": "GET", "default_http_headers": {}},
        "ui": {"static_path": str(shared / "static"), "templates_path": str(shared / "templates"),
               "default_theme": "oscar", "default_locale": "", "theme_args": {}},
        "outgoing": {"request_timeout": 5.0, "useragent_suffix": "", "pool_connections": 10, "pool_maxsize": 10},
        "engines": [engine],
        "locales": {"en": "English"},
        "doi_resolvers": {"oadoi.org": "https://oadoi.org/"},
        "default_doi_resolver": "oadoi.org",
    }  # fmt: skip


def _wait(url, server, log):
    for _ in range(300):
        assert server.poll() is None, log.read_text()[-2000:]
        try:
            urllib.request.urlopen(url, timeout=5).close()
            return
        except OSError:
            time.sleep(0.1)
    raise AssertionError(log.read_text()[-2000:])


def test_a_server_and_the_index_find_the_same(address):
    served = SearchR1(SearchR1Config(num_tasks=COUNT, backend="searxng", searxng=SearxngConfig(address)))
    own = SearchR1(SearchR1Config(num_tasks=COUNT))
    town = own.tasks[0].text.removesuffix("?").rpartition(" ")[2]

    async def body():
        try:
            about = await served.preflight()
            calls = [
                each.reset(each.tasks[0], None).step(f"<search>{town}</search>", ()) for each in (served, own)
            ]
            return about, [await call.call() for call in calls]
        finally:
            await served.close()

    about, results = asyncio.run(body())
    assert about[1] == f"{address}: SearXNG answers"
    assert [result.status for result in results] == [ToolStatus.SUCCESS] * 2
    lines = [set(result.payload.splitlines()) for result in results]
    assert results[0].payload.startswith("Doc 1 (Title: ")
    assert any(town in line for line in lines[0] & lines[1])


def test_a_word_that_nobody_has_written_finds_nothing(address):
    async def body():
        client = SearxngSearch(SearxngConfig(address, num_tries=1))
        try:
            return await search_tool(client, "zzzz", num_hits=3, max_characters=100)
        finally:
            await client.close()

    found = asyncio.run(body())
    assert (found.status, found.payload) == (ToolStatus.FAILURE, "[nothing found]")
