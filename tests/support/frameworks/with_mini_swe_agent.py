"""mini-swe-agent with a local shell, and LiteLLM with its own price table instead of the remote one."""

import os
import tempfile

os.environ.update(
    LITELLM_LOCAL_MODEL_COST_MAP="True", MSWEA_SILENT_STARTUP="1", MSWEA_GLOBAL_CONFIG_DIR=os.getcwd()
)

import litellm
from minisweagent.agents.default import DefaultAgent
from minisweagent.environments.local import LocalEnvironment
from minisweagent.models.litellm_model import LitellmModel

litellm.telemetry = False


def run(row, base_url, api_key):
    given = {"api_base": base_url, "api_key": api_key}
    model = LitellmModel(
        model_name="openai/policy", model_kwargs=given, cost_tracking="ignore_errors", context_window=32_768
    )
    with tempfile.TemporaryDirectory() as folder:
        shell = LocalEnvironment(cwd=folder)
        agent = DefaultAgent(
            model, shell, system_template="Use bash.", instance_template="{{task}}", step_limit=3
        )
        result = agent.run(f"Box {row['box']}?")
    return 4 * (result["exit_status"] == "Submitted") + sum(each["role"] == "tool" for each in agent.messages)
