"""Real vLLM and Megatron on a real Slurm: an engine's node trains for the core on another node, and serves again."""

import pytest

from libra.slurm.commands import ask
from sim.attempts import attempts_of
from sim.replay import replay
from tests.support.loan_runs import ALTERNATING, EXPERIMENT, LENDS, had_joiners
from tests.support.slurm import ROOT
from tests.support.slurm_runs import SlurmRun

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]


@pytest.mark.soak
def test_a_replica_on_another_node_is_lent_twice(slurm, tmp_path, model):
    run = SlurmRun(slurm, tmp_path / "run")
    run.submit(
        ROOT / "experiments" / EXPERIMENT,
        *(f"executor.model_path={model}", *LENDS, *ALTERNATING, "cluster={num_nodes: 3, gpus_per_node: 1}"),
        "slurm.addresses={node1: 127.0.0.11, node2: 127.0.0.12, node3: 127.0.0.13}",
    )
    run.until(lambda: had_joiners(run.out, 0, 1, 0, 1, 0))
    log = run.log()  # scancel may reach the engines before the driver, which then reports their loss
    ask(["scancel", run.job_id])
    run.assert_ends("CANCELLED")
    assert not any(words in log for words in ("did not join", "is lost", "launched again")), log
    assert [replay(attempt).difference for attempt in attempts_of(run.out)] == [""]
