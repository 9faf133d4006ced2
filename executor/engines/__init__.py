"""Launching and control of the real vLLM engines that generate rollouts."""
