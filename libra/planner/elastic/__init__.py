"""The Elastic Hybrid Pool, which lends whole rollout replicas to the trainer and recalls them.

The package is pure logic, with no threads or clock.
"""
