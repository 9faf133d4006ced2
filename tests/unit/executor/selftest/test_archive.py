"""The archive holds none of the secrets that a site puts into its settings, wherever its programs repeat them."""

import json
import tarfile

import pytest
import yaml

from executor.selftest import report
from executor.selftest.report import JOB_BEGINS
from executor.selftest.site import read_site
from libra.system.slurm import script
from libra.system.slurm.config import SlurmConfig

PROLOGUE, OPTIONS, CONTAINER = "slurm.prologue", "slurm.options", "slurm.container"
ARGUMENTS, VARIABLE = "executor.engines.extra_args", "variable"
SECRETS = [
    (PROLOGUE, "wandb login {}", "0f3a9c1e77d24b6a8e5f0c1d2b3a4e5f6a7b8c9d"),
    (PROLOGUE, "export SITE_LICENSE={}", "Kq81-zzPw-0031"),
    (PROLOGUE, "huggingface-cli login --token {}", "plainlowercasewords"),
    (PROLOGUE, "curl -H 'Authorization: Bearer {}' https://vault.example/v1", "eyJhbGci.eyJzdWIi.c2ln"),
    (PROLOGUE, "git clone https://{}@git.example/site.git", "glpatXyz12345"),
    (PROLOGUE, "export HOOK=https://hooks.example/services/{}", "T000B000XXXXYYYY"),
    (OPTIONS, "--export=ALL,DB={}", "hunter22x"),
    (CONTAINER, "--env=LOGIN={}", "Zx9Qw8Er7"),
    (ARGUMENTS, "--hf-token={}", "abcDEF123456"),
    (VARIABLE, "SITE_DSN=postgres://me:{}@db.example/runs", "pgPassw0rd"),
    # These ten were chosen after the rules had been written.
    (PROLOGUE, "echo {} | kinit me", "s3cr3t"),
    (PROLOGUE, "mysql -p{} runs", "Tr0ub4dor"),
    (PROLOGUE, "module load cuda  # the licence is {}", "LIC-4471-AAZ"),
    (PROLOGUE, "module load cuda; sshpass -p '{}' ssh gate", "correct horse battery"),
    (PROLOGUE, "export NCCL_DEBUG=INFO PIN={}", "48291736"),
    (PROLOGUE, "export AWS_SAK='{}'", "/JalrXUtnFEMI/K7MDENG+bPxRfiCY"),
    (PROLOGUE, "set -- {}", "Passphrase9981"),
    (OPTIONS, "--comment={}", "pässwörd-Ünï-77"),
    (ARGUMENTS, '--model-loader-extra-config={{"s3_key": "{}"}}', "wJa1rK7MD3NG"),
    (VARIABLE, "SLURM_SPANK_HOOK=https://s3.example/b?X-Amz-Signature={}", "9f86d081884c7d65"),
    (VARIABLE, "NVIDIA_API_KEY_PROD={}", "nvapi-Tk40PqzB77wAcd"),
]


def archive_of(folder, settings, log, output=None):
    sets = ["hardware_config=CPU", "cluster={num_nodes: 1, gpus_per_node: 2}"]
    sets += [f"{key}={json.dumps(value)}" for key, value in settings.items()]
    site = read_site(None, sets, "slurm", folder)
    site.store()
    (folder / "logs").mkdir()
    (folder / "logs/slurm-7.log").write_text(f"{output or log}\n{JOB_BEGINS}\nhosts: ok\n")
    (folder / "logs/engine.log").write_text(f"NCCL INFO ready\n{log}\n")
    (folder / "logs/manifest.json").write_text(json.dumps({"said": log}))
    report.write_archive(folder, [report.Row("hosts", "failed", log, 1.0)], site)
    with tarfile.open(folder / report.ARCHIVE) as archive:
        return {each.name: archive.extractfile(each).read().decode() for each in archive}


@pytest.mark.parametrize(("place", "text", "secret"), SECRETS, ids=[each[1] for each in SECRETS])
def test_a_secret_is_in_no_file(tmp_path, monkeypatch, place, text, secret):
    given, settings = text.format(secret), {}
    if place == VARIABLE:
        monkeypatch.setenv(*given.split("=", 1))
    else:
        settings[place] = ["apptainer", "exec", given, "image.sif"] if place == CONTAINER else [given]
    files = archive_of(tmp_path, settings, f"+ {given}")
    escaped = (secret, json.dumps(secret)[1:-1], yaml.safe_dump(secret).splitlines()[0].strip("\"'"))
    assert [name for name, content in files.items() if any(each in content for each in escaped)] == []
    assert "NCCL INFO ready" in files["selftest/logs/engine.log"]


def test_the_prologue_and_its_output_are_left_out_whole(tmp_path):
    prologue = ["module load hidden/1", "kinit <<END", "hidden", "END", "exec 2>&1 # hidden"]
    output = "site.env: line 2: hidden: command not found\nValueError: Invalid header b'hidden'"
    (tmp_path / "job.sbatch").write_text(
        script.render(SlurmConfig(prologue=tuple(prologue)), "test", tmp_path, [], ["python", "selftest"])
    )
    (tmp_path / "run.json").write_text(json.dumps({"config": {"slurm": {"prologue": prologue}}}))
    files = archive_of(tmp_path, {PROLOGUE: prologue, OPTIONS: ["--constraint=h100"]}, "", output)
    assert [name for name, content in files.items() if "hidden" in content] == []
    assert files["selftest/logs/slurm-7.log"] == (
        f"(2 lines of the prologue's output are left out)\n{JOB_BEGINS}\nhosts: ok\n"
    )
    assert files["selftest/job.sbatch"].endswith("# (the prologue is left out)\nexec python selftest\n")
    assert yaml.safe_load(files["selftest/selftest.yaml"])["slurm"]["options"] == ["--constraint=h100"]
