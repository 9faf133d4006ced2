"""A view that speeds up strided copies."""

import torch
from torch import Tensor


def wide(tensor: Tensor) -> Tensor:
    """Return the same bytes as elements of 64 bits, since torch copies a strided tensor one element at a time."""
    return tensor.view(torch.int64)
