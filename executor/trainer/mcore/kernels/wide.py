"""An int64 view of tensors that speeds up strided copies."""

import torch
from torch import Tensor


def wide(tensor: Tensor) -> Tensor:
    """View a tensor as int64 to speed up strided copies, which PyTorch performs one element at a time."""
    return tensor.view(torch.int64)
