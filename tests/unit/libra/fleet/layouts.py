"""Layouts of two pipelines as their user gives them, in variables, and whether they are taken."""

from libra.fleet.pipeline import PipelineSpec
from libra.fleet.registration import Pool, RegistrationRefused, register
from libra.fleet.topology import VARIABLES, GpuShare, SpareRank, check_topology, shares_of_variables

NAMES = [name for pair in VARIABLES for name in pair]


def values_of(*texts: str) -> dict[str, str]:
    return dict(zip(NAMES, texts, strict=True))


def specs_of(shares: tuple[GpuShare, ...], pool: Pool, tp: int) -> list[PipelineSpec]:
    """As the dual driver registers them: all GPUs of a trainer are one rank."""
    return [
        register(
            f"p{index}",
            {"actor_train": len(share.train), "actor_infer": tp},
            {"actor_train": share.train, "actor_infer": share.rollout},
            pool,
        )
        for index, share in enumerate(shares)
    ]


def is_taken(values: dict[str, str], pool: Pool, tp: int, spare_rank: SpareRank) -> bool:
    try:
        shares = shares_of_variables(values, pool)
        assert shares is not None
        check_topology(specs_of(shares, pool, tp), pool, spare_rank)
    except RegistrationRefused:
        return False
    return True
