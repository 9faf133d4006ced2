"""System support for real runs: process launchers, clocks, authentication and hang detection."""
