"""Finds the sources of a mix in a config tree, and gives each as the only workload of a job."""

from dataclasses import replace
from typing import Any, cast

from libra.config.reading.tree import Document, KeyPath, copied


def source_places(document: Document) -> dict[str, KeyPath]:
    """Return the key path of each source's workload by the source's name, or {} if the job has no mix."""
    mix = document.section(("workload",)).tree
    sources: Any = mix.get("sources")
    if mix.get("kind") != "mix" or not isinstance(sources, dict):
        return {}
    named = cast(dict[Any, Any], sources).items()
    return {
        name: ("workload", "sources", name, "workload")
        for name, each in named
        if isinstance(each, dict) and isinstance(name, str) and name and "." not in name
    }


def workload_keys(document: Document) -> list[str]:
    """Return the dotted key of the job's workload, or those of its sources' workloads."""
    return [".".join(map(str, place)) for place in source_places(document).values()] or ["workload"]


def source_document(document: Document, name: str) -> Document:
    """Return a copy of the config whose workload is that of one source, with the same origins."""
    place = source_places(document)[name]
    own = document.section(place)
    origins = {path: origin for path, origin in document.origins.items() if path[:1] != ("workload",)}
    origins |= {("workload", *path): origin for path, origin in own.origins.items()}
    origins["workload",] = document.origin(place)
    return replace(document, tree=copied(document.tree) | {"workload": own.tree}, origins=origins)


def take_back(document: Document, name: str, own: Document) -> None:
    """Put the workload of a `source_document` back into the mix, with what has changed in it."""
    place = source_places(document)[name]
    document.tree["workload"]["sources"][name]["workload"] = own.tree["workload"]
    document.origins |= {
        (*place, *path[1:]): each for path, each in own.origins.items() if path[0] == "workload"
    }
