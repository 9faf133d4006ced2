"""The APIs of OpenAI and Anthropic, as the endpoint speaks them."""
