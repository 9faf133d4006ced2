"""Tools that the model can call, and the sandbox that runs them in separate processes."""
