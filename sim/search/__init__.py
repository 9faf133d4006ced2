"""`python -m sim search`: finds the fastest setup of an experiment by simulation. docs/search.md has the method."""
