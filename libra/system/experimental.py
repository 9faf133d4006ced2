"""The experimental features, as the help, the manual's navigation and the status page mark them.

The mark says that a feature lacks evidence. What the manual shows of it stays compatible all the same.
"""

from typing import Final, NamedTuple


class Feature(NamedTuple):
    """An experimental feature.

    Attributes:
        link: The section of the manual that describes it, relative to `docs/`. If the link has no anchor, the
            whole page is marked.
        promoting_run: The run that would remove the mark.
        names: The commands and built-in policies that belong to it.
    """

    title: str
    link: str
    promoting_run: str
    names: tuple[str, ...] = ()


EXPERIMENTAL: Final = (
    Feature(
        "Advice on other frameworks' scripts",
        "how-to/advice.md",
        "a script that `libra advise` wrote runs faster than the original",
        ("advise",),
    ),
    Feature("Outside agents", "how-to/agents.md", "an outside agent trains on a GPU", ("record",)),
    Feature("Containers", "how-to/containers.md", "a job runs one of R2E-Gym's own images", ("images",)),
    Feature("Recording and routing inside verl", "how-to/verl.md", "a verl job is recorded on a GPU"),
    Feature(
        "The trainer's custom kernels",
        "reference/trainer.md#kernels",
        "a model learns with the kernels on a GPU",
    ),
    Feature("Pace", "reference/mechanisms.md#pace", "Pace beats `built_in` in the benchmark", ("pace",)),
    Feature(
        "Overlap",
        "reference/asynchrony.md#overlap",
        "Overlap beats `built_in` in the benchmark",
        ("overlap",),
    ),
)


def experimental_feature(name: str) -> Feature | None:
    """Return the experimental feature to which a command or a built-in policy belongs, if there is one."""
    return next((feature for feature in EXPERIMENTAL if name in feature.names), None)


def marked(name: str, summary: str) -> str:
    """Return the summary of a command or a built-in policy, with a mark if it is experimental."""
    return f"{summary} (experimental)" if experimental_feature(name) else summary
