"""Collectives for bytes and JSON, which avoid the pickling in torch's object collectives."""

import json
from typing import Any

import torch
import torch.distributed as dist


def broadcast_bytes(data: bytes, group: Any) -> bytes:
    """Broadcast `data` from rank 0 and return it on every rank."""
    size = torch.tensor([len(data)], device="cpu")
    dist.broadcast(size, 0, group=group)
    if not size.item():
        return b""
    buffer = bytearray(data if dist.get_rank() == 0 else int(size))
    dist.broadcast(torch.frombuffer(buffer, dtype=torch.uint8), 0, group=group)
    return bytes(buffer)


def all_gather_json(own: Any, group: Any) -> list[Any]:
    """All-gather a JSON-serializable value and return the values in rank order."""
    data = json.dumps(own).encode()
    size = torch.tensor([len(data)], device="cpu")
    dist.all_reduce(size, dist.ReduceOp.MAX, group=group)
    padded = torch.frombuffer(bytearray(data.ljust(int(size))), dtype=torch.uint8)
    found = [torch.empty_like(padded) for _ in range(group.size())]
    dist.all_gather(found, padded, group=group)
    return [json.loads(each.numpy().tobytes()) for each in found]
