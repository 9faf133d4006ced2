"""Jobs on the test cluster whose episodes run in real Apptainer. Engines and ranks are stand-ins."""

import contextlib
import json
import os
from unittest.mock import patch

from tests.real.slurm.hosts import Hosts
from tests.support.apptainer import install_in, open_folder, row_of, write_image, write_rows


@contextlib.contextmanager
def hosts_with_apptainer():
    """Yield the cluster. Its shared folder has the `image`, and `tasks.jsonl` with rows for it."""
    with open_folder() as shared, Hosts(shared) as hosts:
        variables = install_in(shared)
        hosts.env |= variables | {"PATH": f"{shared}/bin:{hosts.env['PATH']}"}
        image = write_image(shared / "image")
        write_rows(shared, *(row_of(image, problem_statement=f"task {number}") for number in range(32)))
        with patch.dict(os.environ, PATH=f"{hosts.clients}:{os.environ['PATH']}"):
            yield hosts


def with_task(experiment, **settings):
    """Make a stand-in run's experiment repair those rows, with a command for every turn."""
    task = {"kind": "r2e_gym", "backend": "apptainer", "data_path": "tasks.jsonl", "all_nodes": True}
    task |= {"chat": False, "max_turn_tokens": 1, "max_turns": 2} | settings
    experiment.write_text(experiment.read_text().replace("{kind: cipher, num_keys: 5}", json.dumps(task)))
