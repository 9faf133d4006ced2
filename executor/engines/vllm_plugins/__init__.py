"""Code that runs in the engines' Python environment, mostly as plugins that vLLM loads by module path."""
