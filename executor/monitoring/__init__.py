"""A run's evaluation, logs, dashboards, model exports, health checks and load sharing between routers."""
