"""The trainer's worker processes and the driver's client for them. The client does not import torch."""
