"""Reports with awkward labels: their figures, and their pages in a real browser."""

import html
import io
import json
import os
import shutil
import subprocess
from contextlib import redirect_stdout
from pathlib import Path
from xml.etree import ElementTree

import matplotlib as mpl
import pytest
from matplotlib.colors import to_hex

import sim
from libra.results.plots import style
from libra.results.plots.style import png_bytes, svg_bytes
from sim.cli.main import main
from tests.support import fake_run
from tests.support.advice import shrink_search
from tests.system.tiny import write_experiment

pytestmark = pytest.mark.renders

LABELS = ["spot_$2_vs_$3", "$2/h or $3/h", "len<4k & <b>x</b>", "长尾", "_old", "=1+1"]
DESCRIPTION = "<b>bold</b> & more"
MEASURE = """<script>addEventListener("load", () => {
  const all = selector => [...document.querySelectorAll(selector)];
  const found = {
    text: document.body.innerText,
    headings: all("h2").map(each => each.innerText),
    firstFigure: document.images[0].alt,
    firstFigureTop: document.images[0].getBoundingClientRect().top,
    brokenImages: all("img").filter(each => !each.naturalWidth).map(each => each.alt),
    numImages: document.images.length,
    pageOverflow: document.documentElement.scrollWidth - document.documentElement.clientWidth,
    scrolledTables: all(".scroll").filter(each => each.scrollWidth > each.clientWidth).length,
    boldTexts: all("b").map(each => each.innerText),
  };
  document.body.innerHTML = "<output></output>";
  document.querySelector("output").textContent = JSON.stringify(found);
});</script>"""
ON_A_PHONE = """<script>addEventListener("load", () => {
  const found = [...document.querySelectorAll("iframe")].map(({contentDocument: page}) => {
    const all = selector => [...page.querySelectorAll(selector)], box = each => each.getBoundingClientRect();
    all("details").forEach(each => each.open = true);
    const width = page.documentElement.clientWidth;
    return {
      overflow: page.documentElement.scrollWidth - width,
      columnsInView: all("th").filter(each => box(each).right <= width).map(each => each.innerText),
      columnsOutOfView: all("th").filter(each => box(each).right > width).map(each => each.innerText),
      panels: all(".panels img").map(each => [each.alt, box(each).top, box(each).width / each.naturalWidth]),
    };
  });
  document.body.innerHTML = "<output></output>";
  document.querySelector("output").textContent = JSON.stringify(found);
});</script>"""


def require(present, what):
    if not present:
        (pytest.fail if os.environ.get("REQUIRE_SYSTEM_PACKAGES") else pytest.skip)(f"needs {what}")


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    folder = tmp_path_factory.mktemp("labels")
    arms = {
        label: {
            "max_concurrent_rollouts": 2 + number,
            "heterogeneous_rollout.scheduling.max_queue_length": 50 + number,
        }
        for number, label in enumerate(LABELS)
    }
    changes = {"description": DESCRIPTION, "sweep": {"seeds": 2, "axes": {"arm": arms}}}
    return sim.sweep(write_experiment(folder, changes), out=folder / "sweep")


@pytest.fixture(scope="module")
def report(sweep):
    return sweep.report(sweep.directory)


def svg_text(data):
    return [element.text for element in ElementTree.fromstring(data).iter("{http://www.w3.org/2000/svg}text")]


def test_figures_show_labels_as_typed(report):
    for name in ("gpu_time", "latency_cdf"):
        texts = svg_text((report.parent / "figures" / f"{name}.svg").read_bytes())
        assert set(LABELS) <= set(texts)
        assert not [text for text in texts if "mathdefault" in (text or "")]


def test_an_installed_font_draws_chinese(sweep):
    require(style.legible("长尾") == "长尾", "a Chinese font, such as fonts-wqy-microhei")
    figure = sweep.plot_gpu_time()
    (label,) = [text for text in figure.axes[0].get_yticklabels() if text.get_text() == "长尾"]
    assert len(label.get_fontfamily()) == 3
    assert png_bytes(figure)  # a missing glyph is a warning, and so an error here


def test_without_a_font_a_bitmap_shows_code_points_and_svg_the_text(sweep, monkeypatch):
    monkeypatch.setattr(style, "_installed_fonts", list)
    monkeypatch.setattr(style, "_family_of", style._family_of.__wrapped__)
    figure = sweep.plot_gpu_time()
    assert "⟨957F⟩⟨5C3E⟩" in [text.get_text() for text in figure.axes[0].get_yticklabels()]
    assert png_bytes(figure)
    assert "长尾" in svg_text(svg_bytes(figure))


def test_a_figure_can_be_saved_outside_libras_style(sweep, tmp_path):
    assert mpl.rcParams["text.parse_math"]
    sweep.plot_differences().savefig(tmp_path / "mine.png")
    sweep.plot_throughput().savefig(tmp_path / "mine.png")
    assert (tmp_path / "mine.png").stat().st_size > 1000


def test_an_arm_has_one_colour_in_every_figure(sweep):
    curves = [to_hex(line.get_color()) for line in sweep.plot_latency_cdf().axes[1].lines]
    assert len(set(curves)) == len(LABELS)
    for figure, first in ((sweep.plot_throughput(), 0), (sweep.plot_regret(), 1)):  # the bound comes first
        assert [to_hex(bar.get_facecolor()) for bar in figure.axes[0].patches[first:]] == curves
    means = [line for line in sweep.plot_differences().axes[0].lines if line.get_marker() == "o"]
    assert [to_hex(line.get_color()) for line in means] == curves[1:]


def in_browser(report, folder, width):
    """What Chromium measures in a copy of the page that has no file beside it."""
    return measured(report.read_text(encoding="utf-8").replace("</head>", f"{MEASURE}</head>"), folder, width)


def measured(text, folder, width):
    browser = shutil.which("chromium") or shutil.which("chromium-browser")
    require(browser, "chromium")
    page = folder / "alone.html"
    page.write_text(text, encoding="utf-8")
    flags = [
        *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
        *("--disable-background-networking", "--disable-component-update"),
        *(["--no-sandbox"] if os.geteuid() == 0 else []),
        f"--user-data-dir={folder / 'profile'}",
        f"--window-size={width},900",
    ]
    done = subprocess.run(
        [browser, *flags, "--dump-dom", page.as_uri()], capture_output=True, timeout=240, check=True
    )
    output = done.stdout.decode().rpartition("<output>")[2].partition("</output>")[0]
    return json.loads(html.unescape(output))


def test_the_page_in_a_browser(report, tmp_path):
    found = in_browser(report, tmp_path, 1280)
    assert found["headings"][:3] == ["Differences from the baseline", "Why", "Comparison"]
    assert found["firstFigure"].startswith("Each arm against the baseline")
    assert found["firstFigureTop"] < 450
    assert (found["numImages"], found["brokenImages"]) == (6, [])
    assert (found["pageOverflow"], found["scrolledTables"]) == (0, 0)
    for text in (
        *LABELS,
        DESCRIPTION,
        "8 x H100; Qwen3-8B; workload turns.csv",
        "Bottleneck of",
        "never checked for a model of 8B at TP 2 on H100",
    ):
        assert text in found["text"]
    assert not {"x", "bold"} & set(found["boldTexts"])


@pytest.fixture(scope="module")
def real_report(tmp_path_factory):
    """Of a run on stand-ins, whose rows get what a task with several rewards would add. It returns stdout too."""
    run = fake_run.run_fake(
        tmp_path_factory.mktemp("real"), "total_steps=3", "executor.evaluation.enabled=true"
    )
    rows = run.steps
    for number, row in enumerate(rows):
        row["figures"] |= {"kl": 0.01 * number, "grad_norm": [2.5, float("inf"), 1.5][number]}
        row["figures"] |= {"logprob_diff_mean": 0.01, "effective_sample_size": 0.9, "capped_fraction": 0.02}
        row["staleness_mean"] = 0.5
        row |= {"lr": 1e-5, "logged": {"judged": 0.75}, "truncated_fraction": 1.0 if number else 0.5}
        row["reward_parts"] = {LABELS[2]: 0.25} | ({"late": 0.5} if number == 2 else {})
    (run.root / "steps.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as printed:
        patch.setattr(
            "sim.results.explaining.learning.has_fixed_lengths", lambda config: False
        )  # The cipher's are.
        assert main(["report", str(run.root)]) == 0
    return run.root / "report.html", printed.getvalue()


def test_the_report_of_a_real_run_leads_with_learning(real_report):
    path, printed = real_report
    page, lines = path.read_text(), [line.split() for line in printed.splitlines()]
    assert page.index("<h2>") == page.index("<h2>Learning</h2>")
    for row in ("KL 0 0.01 0.02", "grad norm 2.5 inf 1.5", "late - - 0.5", "truncated 50% 100% 100%"):
        assert row.split() in lines
    assert len(lines) < 30
    for text in (page.partition("<h2>Metrics")[0], printed):
        assert "every answer was cut off in 2 of 3 steps" in text
        assert ("simulat" in text, "long trajectories" in text) == (False, False)
    assert "Gradient norm" in svg_text((path.parent / "figures/learning.svg").read_bytes())


def test_the_reports_of_a_run_a_sweep_and_an_advice_fit_a_phone(real_report, report, tmp_path, monkeypatch):
    """Chromium's window is at least 500 pixels wide, so each page gets a frame."""
    shrink_search(monkeypatch, 3_000, is_rough=True)
    script = Path(__file__).parents[2] / "fixtures/advice/verl.sh"
    words = [
        "--mean-response-tokens=100",
        "--gpus=8",
        "--price=2",
        "--steps=3600",
        f"--out={tmp_path / 'advice'}",
    ]
    assert main(["advise", str(script), *words]) == 0
    frames = "".join(
        f'<iframe width="390" height="844" scrolling="no" srcdoc="{html.escape(path.read_text("utf-8"))}"></iframe>'
        for path in (real_report[0], report, tmp_path / "advice/report.html")
    )
    real, swept, advice = measured(f'<meta charset="utf-8">{ON_A_PHONE}{frames}', tmp_path, 1280)
    assert [each["overflow"] for each in (real, swept, advice)] == [0, 0, 0]
    assert {"hours", "cost"} <= set(advice["columnsInView"]) - set(advice["columnsOutOfView"])
    titles, tops, scales = zip(*real["panels"], strict=True)
    assert [title.split()[0] for title in titles] == [
        *("Mean", "Reward:", "Reward:", "KL", "Entropy", "Gradient", "Output", "Truncated"),
        *("Mean", "Log-prob", "Effective", "Capped", "Learning", "judged"),
    ]
    assert tops[0] < 600
    assert min(scales) >= 1  # Their text is not shrunk.
