"""The OpenAI and Anthropic API formats that Libra serves to agents."""
