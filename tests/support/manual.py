"""The cluster manual as tests use it: its blocks by heading, and what makes its jobs small enough for a CPU."""

import contextlib
import json
import re
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from executor.tasks.datasets.__main__ import write_samples

ROOT = Path(__file__).resolve().parents[2]
MANUAL = ROOT / "docs" / "reference" / "cluster_manual.md"
_EXPORT = re.compile(r"^export (\w+)=(.*)\n", re.MULTILINE)


@dataclass(frozen=True)
class Block:
    """A fenced block, as it stands there."""

    text: str

    @property
    def exports(self) -> dict[str, str]:
        """Its variables."""
        return dict(_EXPORT.findall(self.text))

    @property
    def command(self) -> str:
        """What it runs, for a shell in `ROOT`."""
        return _EXPORT.sub("", self.text).strip()


def blocks(heading: str = "", language: str = "bash") -> list[Block]:
    """Those right below the headings that begin so, such as `3.`; all of the manual without one."""
    sections = re.split(r"^#+ ", MANUAL.read_text(encoding="utf-8"), flags=re.MULTILINE)
    text = "".join(section for section in sections if section.startswith(heading))
    found = [Block(each) for each in re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)]
    assert found, f"{MANUAL} has no {language} block below {heading!r}"
    return found


@dataclass(frozen=True)
class Job:
    """A job of the manual. config: the file that it runs, from `ROOT`. num_steps: of its rehearsal."""

    heading: str
    config: str
    num_steps: int

    @property
    def block(self) -> Block:
        """Its exports and its command."""
        return blocks(self.heading)[0]

    @property
    def sizes(self) -> dict[str, str]:
        """LIBRA_CPU_SCALE and the smallest sizes: 4 trainer ranks, engines 2:1:1, 4 trajectories a step."""
        sizes = blocks("Rehearse on CPUs")[0].exports | {"TOTAL_STEPS": str(self.num_steps)}
        del sizes["MODEL_PATH"]
        return sizes

    def variables(self, model: Path, folder: Path, searxng_url: str = "") -> dict[str, str]:
        """The block's exports, then `sizes` and real places for its made-up ones. Data is written below `folder`."""
        variables = self.block.exports | self.sizes | {"MODEL_PATH": str(model)}
        if "SEARXNG_URL" in variables:
            assert searxng_url, "this job searches: see `searxng`"
            variables["SEARXNG_URL"] = searxng_url
        if "DAPO_MATH_PATH" in variables:
            variables["DAPO_MATH_PATH"] = str(write_samples("dapo_math", folder / "data", 16, 0)[0])
        return variables


R2E_FIXED = Job("R2E-Gym with a Fixed", "configs/r2e_gym_cmlfq_qwen3_30b_a3b.yaml", 4)
R2E_SWAP = Job("R2E-Gym with Dynamic", R2E_FIXED.config, 6)
SEARCH_R1 = Job("Search-R1 with", "configs/search_r1_cmlfq_qwen3_14b.yaml", 3)
DAPO_MATH = Job("DAPO-Math-17K with", "configs/dapo_math_cmlfq_qwen3_4b.yaml", 3)
WITHOUT_SLURM = Job("8.", SEARCH_R1.config, 3)
SLURM_JOBS = (R2E_FIXED, R2E_SWAP, SEARCH_R1, DAPO_MATH)


class _OneHit(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(
            json.dumps({"results": [{"title": "A", "content": "a", "url": "http://a"}]}).encode()
        )

    def log_message(self, *_: object) -> None:
        """Nothing is logged."""


@contextlib.contextmanager
def searxng() -> Iterator[str]:
    """The address of a stand-in for SearXNG."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _OneHit) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
