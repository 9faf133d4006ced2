"""The main loop of one trainer rank, run by `executor.trainer.worker`.

Rank 0 receives commands over HTTP, and all ranks execute each command together. The ranks keep serving after
a command raises `UserError`. Any other error ends the rank, and its closed connections end the others. If
started under the launcher's supervisor process, no rank outlives the driver.
"""

import contextlib
import dataclasses
import importlib
import json
import os
import sys
import time
import traceback
import warnings
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

from executor.system.access import SECRET_VARIABLE
from executor.system.error_text import says_out_of_memory
from executor.system.importing import lasting_imports
from executor.trainer.batch import TrainBatch, pack_arrays
from executor.trainer.models.fast_kernels import missing_kernels
from executor.trainer.spec import TrainerSpec
from libra.core.errors import UserError

_KEEPALIVE_INTERVAL_S = 60.0
"""The interval between idle rank 0's keepalive messages, well below the other ranks' timeout."""


def main(argv: list[str]) -> int:
    """Run one trainer rank until it is stopped, and return the process exit code."""
    if len(argv) != 1:
        sys.stderr.write("usage: RANK=N python -m executor.trainer.worker SPEC.json\n")
        return 2
    try:
        _run(TrainerSpec.read(argv[0]), int(os.environ.get("RANK", "0")))
    except UserError as error:
        sys.stderr.write(f"{error}\n")
        return 2
    except Exception as error:
        traceback.print_exc()
        # The driver reads only the last line, but CUDA and NCCL messages end with generic advice.
        if line := next(filter(says_out_of_memory, str(error).splitlines()), ""):
            sys.stderr.write(f"{type(error).__name__}: {line}\n")
        return 1
    return 0


def _run(spec: TrainerSpec, rank: int) -> None:
    # The trainer's notes report these once. In the log they would displace a failure's last lines.
    warnings.filterwarnings(
        "ignore", message=".*(Apex|Transformer Engine|full scope is deprecated|TypedStorage)"
    )
    with lasting_imports():
        import torch
        import torch.distributed as dist

        from executor.trainer.common.transfer import rendezvous_store
        from executor.trainer.gpu_probe import check_gpu

        if spec.config.fsdp:
            importlib.import_module("executor.trainer.fsdp.backend")
        elif not spec.on_gpus:
            importlib.import_module("executor.trainer.mcore.megatron_cpu").install()
    on_gpu, local_rank = torch.cuda.is_available(), int(os.environ.get("LOCAL_RANK", rank))
    if spec.on_gpus:
        check_gpu(local_rank)
    elif on_gpu:
        torch.cuda.set_device(local_rank)
    torch.manual_seed(spec.config.seed)
    timeout = timedelta(seconds=spec.timeout_s)
    address, port = spec.master_address, spec.master_port
    store = rendezvous_store(address, port, spec.world_size, spec.timeout_s, listen=rank == 0)
    dist.init_process_group(
        "cpu:gloo,cuda:nccl" if on_gpu else "gloo",
        store=store,
        rank=rank,
        world_size=spec.world_size,
        timeout=timeout,
    )
    (_serve_joiner if spec.joiner else _serve)(spec)
    # Skipped after an error, because it could deadlock with ranks that are waiting for this one.
    dist.destroy_process_group()


def _serve(spec: TrainerSpec) -> None:
    from executor.trainer.common.transfer import DirectTransfer
    from executor.trainer.loop.server import Server
    from executor.trainer.loop.training import Publisher, Trainer

    if spec.config.fsdp:
        from executor.trainer.fsdp.backend import init_ranks
    else:
        from executor.trainer.mcore.model import init_ranks

    place = init_ranks(spec.config, spec.timeout_s)
    trainer = Trainer(spec, place)
    gpu_gib = trainer.warm_up() if spec.on_gpus else None
    transfer = DirectTransfer()
    publisher = Publisher(trainer.weights, transfer, place.rank, place.control)
    server: Server | None = None
    if place.rank == 0:
        if spec.on_gpus and spec.config.fsdp:
            trainer.notes += missing_kernels(spec.model_path)
        for note in trainer.notes:
            sys.stderr.write(f"{note}\n")

        def health() -> dict[str, Any]:
            known = {"notes": list(trainer.notes), "world_size": spec.world_size, "gpu_gib": gpu_gib}
            return {"version": trainer.version, **known}

        # Open the port only after the weights are loaded, so that any response means that the trainer is
        # ready.
        server = Server(
            spec.master_address,
            spec.control_port,
            transfer,
            health,
            trainer.finish_save,
            os.environ.get(SECRET_VARIABLE, ""),
            trainer.members.status,
        )

    def obey(command: Any) -> Any:
        result = _execute_command(trainer, publisher, command)
        trainer.vacate()
        return result

    _command_loop(server, place.control, obey)


def _serve_joiner(spec: TrainerSpec) -> None:
    """Run one rank of a temporary trainer replica that uses GPUs borrowed from rollout.

    After a `fetch` command, the rank works for the main trainer. A `rest` command returns once the GPUs are
    free again.
    """
    from executor.trainer.common.transfer import DirectTransfer
    from executor.trainer.hybrid.joiner import Joiner
    from executor.trainer.hybrid.link import Address
    from executor.trainer.loop.server import Server
    from executor.trainer.mcore.model import init_ranks

    place = init_ranks(spec.config, spec.timeout_s)
    joiner = Joiner(spec, place)
    server: Server | None = None
    if place.rank == 0:
        health = {"version": -1, "notes": [], "world_size": spec.world_size}
        secret = os.environ.get(SECRET_VARIABLE, "")
        server = Server(spec.master_address, spec.control_port, DirectTransfer(), health.copy, secret=secret)

    def obey(command: Any) -> Any:
        given = command.arguments
        if command.name == "fetch":
            return {"version": joiner.fetch(Address(**given["address"]), given["timeout_s"])}
        if command.name not in ("rest", "idle", "stop"):
            raise UserError(f"joiner: no command {command.name!r}")
        return {"resident_bytes": joiner.resident_bytes}

    _command_loop(server, place.control, obey, lambda: joiner.follow() if joiner.link else None)


def _command_loop(
    server: Any, control: Any, obey: Callable[[Any], Any], afterwards: Callable[[], None] = lambda: None
) -> None:
    """Broadcast each command from rank 0 and pass it to the handler `obey`, until `stop` arrives.

    `server` is None except on rank 0. The callback `afterwards` runs after each response.
    """
    from executor.trainer.common.exchange import broadcast_bytes
    from executor.trainer.loop.server import Command

    while True:
        taken = server.next(_KEEPALIVE_INTERVAL_S) if server else None
        command, answer = taken or (Command("idle", {}, b""), Future())
        order = json.loads(broadcast_bytes(json.dumps(command[:2]).encode(), control))
        command = Command(order[0], order[1], broadcast_bytes(command.body, control))
        try:
            answer.set_result(obey(command))
        except UserError as error:
            answer.set_exception(error)
        except Exception as error:
            answer.set_exception(error)
            raise
        if command.name == "stop":
            if server:
                server.close()
            return
        afterwards()


def _execute_command(trainer: Any, publisher: Any, command: Any) -> Any:
    """Execute one command on this rank and return the result, which rank 0 sends as the response."""
    given = command.arguments
    if command.name in ("step", "accumulate"):
        result = getattr(trainer, command.name)(TrainBatch.from_bytes(command.body), **given)
        return {} if result is None else dataclasses.asdict(result)
    if command.name == "logprobs":
        return pack_arrays(trainer.logprobs(TrainBatch.from_bytes(command.body).samples, **given))
    if command.name == "score_written":
        return trainer.score_written(given["folder"], TrainBatch.from_bytes(command.body).samples)
    if command.name in ("push", "weight_info", "hand_over", "publish", "open_handover"):
        return _sync_weights(trainer, publisher, command.name, given)
    if command.name in ("invite", "admit", "dismiss"):
        start_s = time.perf_counter()
        version = {"version": trainer.version} if command.name == "invite" else {}
        getattr(trainer.members, command.name)(**given, **version)
        rendezvous = {"host": trainer.spec.master_address, "port": trainer.spec.master_port}
        return {"pause_s": time.perf_counter() - start_s, "version": trainer.version, **rendezvous}
    if command.name in ("save", "begin_save"):
        getattr(trainer, command.name)(given["folder"])
    elif command.name == "stop":
        with contextlib.suppress(UserError):  # The caller that started the checkpoint gets the error.
            trainer.finish_save()
    elif command.name == "write_kept":
        trainer.write_weights(given["folder"], publisher.kept(given["version"]))
    elif command.name == "empty_cache":
        trainer.vacate(for_engine_start=True)
    return {}


def _sync_weights(trainer: Any, publisher: Any, name: str, given: dict[str, Any]) -> Any:
    if name == "push":
        return publisher.push(given["replica_id"], given["version"], trainer.version)
    if name == "weight_info":
        return publisher.info()
    if name == "hand_over":
        return publisher.handover.send(**given)
    if given["version"] != trainer.version:
        raise UserError(
            f"trainer: version {given['version']} cannot be published at version {trainer.version}"
        )
    if name == "open_handover":
        return publisher.handover.open(given["ranks"], given["bucket_bytes"])
    if (mode := given["mode"]) == "direct":
        publisher.publish(given["version"])
    else:
        trainer.write_weights(given["folder"], final=mode != "disk", float32=mode == "final_float32")
    return {}
