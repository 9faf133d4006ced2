"""What counts as a secret in a job's settings, and what does not."""

import json

import pytest
import yaml

from libra.system import atomic
from libra.system.secrets import REMOVED, remember_secrets, without_secrets

SECRETS = [
    *(
        (f"{name}: @", "hunter")
        for name in ["api_key", "apiKey", "password", "db_passwd", "client_secret", "hf_token"]
    ),
    *(
        (f"{name}: @", "Zq81x-77Lm")
        for name in ["key", "token", "judge_key", "api_key_2", "OPENAI_KEY", "credentials"]
    ),
    ("password: @", "48291736"),
    ("{api_key:@}", "Zq81x-77Lm"),
    ("password_of_judge: @", "Zq81x-77Lm"),
    ("url: https://judge.example/api?code=@", "Zq81x77Lm_Zq81x77Lm-Zq81x77Lm"),
    ("api_keys: [other, @]", "hunter"),
    ("auth: {user: me, pin: @}", "Zq81x"),
    ("headers: {X-Team: @}", "Zq81x-77Lm"),
    ("extra_headers: {Authorization: Bearer @}", "Zq81x"),
    ("judge: @", "sk-proj-Zq81x77Lm0123456789"),
    ("judge: @", "0f3a9c1e77d24b6a8e5f0c1d2b3a4e5f6a7b8c9d"),
    ("url: https://me:@@judge.example/v1", "hunter"),
    ("url: https://judge.example/v1?model=a&key=@&n=1", "Zq81x-77Lm"),
    ("url: https://s3.example/b?X-Amz-Signature=@", "9f86d081"),
    ("command: JUDGE_TOKEN=@ python agent.py", "hunter"),
    ("command: python agent.py --api-key @ --fast", "hunter"),
    ("command: python agent.py --password='@'", "correct horse"),
    ("command: curl -u me:@ https://judge.example", "hunter"),
    ("""command: "curl -H 'X-Api-Key: @' https://judge.example" """, "Zq81x"),
    ("extra_args: [--hf-token, @]", "hunter"),
    ("extra_args: [--hf-token=@]", "hunter"),
    ("""extra_args: ['--loader={"s3_key": "@"}']""", "wJa1rK7MD3NG"),
    ("container: [apptainer, exec, '--env=A=1,WANDB_API_KEY=@']", "hunter"),
    ("{api_key: @, note: the key is @}", "Zq81x-77Lm"),
]
ORDINARY = """
max_new_tokens: 512
max_tokens: auto-4096
tokenizer: Qwen/Qwen3-8B
tokenizer_path: /models/tokenizer.json
eos_token: <|im_end|>
eos_token_id: 151645
token: 151645
stop_tokens: [END-1, </answer>]
answer_key: ground_truth_2
sort_key: longest-first
key: answer
priority_key: p90_length
truth_key: extra_info.answer2
rank_key: remainingTokens
num_keys: 5
pass_k: pass@8
author: Qwen-2507
api_key_variable: JUDGE_API_KEY
api_key: ""
secret: 42
secret_word: apple
password_file: /home/me/judge-1.txt
revision: 0f3a9c1e77d24b6a8e5f0c1d2b3a4e5f6a7b8c9d
model: Qwen/Qwen3-8B@0f3a9c1e77d24b6a8e5f0c1d2b3a4e5f6a7b8c9d
image: docker://ubuntu@sha256:0f3a9c1e77d24b6a8e5f0c1d2b3a4e5f
name: sk-learn-against-torch-baselines
url: http://127.0.0.1:8000/v1?model=judge
headers: {Content-Type: application/json; charset=utf-8}
command: API_KEY=$JUDGE python agent.py --api-key "$OPENAI_API_KEY" --max-tokens 4096 --tokenizer Qwen/Qwen3-8B
extra_args: [--tokenizer, Qwen/Qwen3-8B, --max-num-batched-tokens, "8192"]
"""


@pytest.mark.parametrize(("setting", "secret"), SECRETS)
def test_a_secret_is_removed_and_its_file_is_private(tmp_path, setting, secret):
    def config(value):
        text = setting.replace("@@", "\0").replace("@", value).replace("\0", f"{value}@")
        return {"kwargs": yaml.safe_load(text), "seed": 1}

    stored = without_secrets(config(secret))
    assert secret not in json.dumps(stored)
    assert stored == without_secrets(stored) == without_secrets(config(secret + "2"))
    remember_secrets(config(secret))
    for content, mode in ((config(secret), 0), (stored, 0o044)):
        atomic.write_file(tmp_path / "job.yaml", yaml.safe_dump(content))
        assert (tmp_path / "job.yaml").stat().st_mode & 0o044 == mode


def test_ordinary_settings_stay():
    assert without_secrets({"kwargs": yaml.safe_load(ORDINARY)}) == {"kwargs": yaml.safe_load(ORDINARY)}


def test_a_variable_that_the_shell_has_expanded_is_found_under_any_name(monkeypatch):
    monkeypatch.setenv("JUDGE_TOKEN", "from-the-shell")
    monkeypatch.setenv("DB_PASSWORD", "postgres")
    assert without_secrets({"who": "as from-the-shell", "db": "postgres"}) == {
        "who": f"as {REMOVED}",
        "db": "postgres",
    }
    assert without_secrets("401: from-the-shell") == f"401: {REMOVED}"
