"""A KV connector for vLLM that notes each reset of its cache in a file."""

from executor.engines.vllm_plugins.kv_connector import LibraKvConnector


class NotingConnector(LibraKvConnector):
    def reset_cache(self):
        with (self._folder / "resets").open("a") as file:
            file.write("reset\n")
        return True
