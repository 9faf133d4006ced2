"""The simulator's command line, `python -m sim COMMAND ...`.

Results go to stdout, and progress and errors to stderr. A user error prints one line and exits with status 2.
A negative result, such as a replay mismatch or a sweep with failed simulations, exits with 1, and an
interrupt with 130.
"""
