"""An interpreter that "has" vLLM and megatron-core: engines and trainer ranks as real processes, without a model.

A test steers them by files in the folder that LIBRA_STAND_IN names: the trainer makes no step beyond the number in
`allow`, and says in `step-N` that it was asked for one; engines keep turns waiting while `hold` exists, and say so in
`held-NODE-PID`. Each process leaves `NODE-PID.json` with its role, node, GPUs, arguments and interfaces.
"""

import asyncio
import dataclasses
import json
import os
import sys
from itertools import pairwise
from pathlib import Path

from aiohttp import web

from tests.support.fake_server import FakeConfig, FakeServer


def write_programs(folder: Path) -> Path:
    """The interpreter, and beside it an nvidia-smi of eight idle GPUs."""
    folder.mkdir(parents=True)
    probed = json.dumps({"package": "vllm", "version": "0.32.0"})
    scripts = {
        "stand-in": f'[ "$1" = -I ] && exec echo \'{probed}\'\nexec {sys.executable} -m {__name__} "$@"',
        "nvidia-smi": 'for i in 0 1 2 3 4 5 6 7; do echo "$i, GPU-$i, NVIDIA A800, 81920, 3"; done',
    }
    for name, text in scripts.items():
        (folder / name).write_text(f"#!/bin/bash\n{text}\n")
        (folder / name).chmod(0o755)
    return folder / "stand-in"


def _own_name() -> str:
    return f"{os.environ['SLURMD_NODENAME']}-{os.getpid()}"


async def _engine(control: Path, options: dict[str, str]) -> None:
    class Held(FakeServer):
        async def _generate(self, request):
            while (control / "hold").exists():
                (control / f"held-{_own_name()}").touch()
                await asyncio.sleep(0.1)
            return await super()._generate(request)

    config = FakeConfig(max_model_len=int(options["--max-model-len"]), vocab_size=128)
    async with Held(config, int(options["--port"]), options["--host"]):
        await asyncio.Event().wait()


async def _rank_zero(control: Path, spec: dict) -> None:
    from executor.trainer.batch import TrainBatch
    from tests.support.fake_run import FakeTrainer

    saved = spec["checkpoint"] and json.loads((Path(spec["checkpoint"]) / "trainer.json").read_text())
    trainer = FakeTrainer(version=saved["version"] if saved else 0)

    async def obey(request: web.Request) -> web.Response:
        name, given = request.match_info["name"], json.loads(request.headers["X-Arguments"])
        if name == "health":
            return web.json_response({"version": trainer.version, "notes": []})
        if name == "publish":
            given["folder"] = Path(given["folder"]).parent  # the client has added the version
        if name == "score_written":
            samples = TrainBatch.from_bytes(await request.read()).samples
            scores = await trainer.score_written(Path(given["folder"]), samples)
            return web.json_response({key: each.tolist() for key, each in scores.items()})
        if name != "step":
            return web.json_response(await getattr(trainer, name)(**given))
        (control / f"step-{given['version']}").touch()
        while given["version"] > int((control / "allow").read_text() or 0):
            await asyncio.sleep(0.1)
        result = await trainer.step(TrainBatch.from_bytes(await request.read()), **given)
        return web.json_response(dataclasses.asdict(result))

    app = web.Application()
    app.router.add_post("/{name}", obey)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, spec["master_address"], spec["control_port"]).start()
    await asyncio.Event().wait()


def main(argv: list[str]) -> None:
    control, env = Path(os.environ["LIBRA_STAND_IN"]), os.environ
    role = f"rank {env['RANK']}" if "RANK" in env else "engine"
    options = dict(pairwise(argv))
    facts = {"role": role, "pid": os.getpid(), "node": env["SLURMD_NODENAME"], "options": options}
    facts["interfaces"] = [env.get(f"{name}_SOCKET_IFNAME") for name in ("GLOO", "NCCL")]
    (control / f"{_own_name()}.json").write_text(json.dumps(facts | {"gpus": env["CUDA_VISIBLE_DEVICES"]}))
    print(f"{role} is here with {env.get('HF_TOKEN')}", flush=True)
    if role == "engine":
        asyncio.run(_engine(control, options))
    elif role == "rank 0":
        asyncio.run(_rank_zero(control, json.loads(Path(argv[-1]).read_text())))
    else:
        asyncio.run(asyncio.Event().wait())


if __name__ == "__main__":
    main(sys.argv[1:])
