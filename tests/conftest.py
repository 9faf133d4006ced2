"""No test, and no process that one starts, sees the variables that somebody exported for a cluster job."""

import os

from libra.config.env import is_looked_at


def pytest_configure():
    for name in list(filter(is_looked_at, os.environ)):
        del os.environ[name]
