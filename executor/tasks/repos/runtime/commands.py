"""A task's `container` config block, and the default Docker and Apptainer command lines."""

from typing import Final

from libra.config.tasks.coding import FOLDERS, ContainerCommands, folders_of

CGROUP_LIMITS: Final = ("--memory={memory_bytes}", "--pids-limit={max_processes}")
NETWORK: Final = "{network}"

# PID 1 inherits orphaned processes, and a shell reaps them once they exit. Its `sleep` is killed along with
# them after every command, so the container's lifetime ($0) is measured against the machine's uptime.
_INIT_SCRIPT: Final = (
    "read now _ </proc/uptime; end=$((${now%.*} + $0)); "
    'while read now _ </proc/uptime && [ "${now%.*}" -lt "$end" ]; do sleep $((end - ${now%.*})) & wait; done'
)


def flags_of(backend: str, commands: ContainerCommands, has_network: bool) -> dict[str, list[str]]:
    """Return the Docker or Apptainer flags that replace the `{network}` and `{folders}` placeholders."""
    is_docker = backend == "docker"
    no_network = ["--network", "none"] if is_docker else ["--net", "--network", "none"]
    binds: list[str] = []
    for folder in folders_of(commands):
        binds += ["--volume" if is_docker else "--bind", ":".join(folder)]
    return {NETWORK: [] if has_network else no_network, FOLDERS: binds}


BUILT_IN: Final = {
    "docker": ContainerCommands(
        start=(
            *("docker", "run", "--detach", "--rm", "--name", "{name}", NETWORK, FOLDERS),
            *("--memory", "{memory_bytes}", "--pids-limit", "{max_processes}"),
            *("--security-opt", "no-new-privileges"),
            *("--entrypoint", "/bin/sh", "{image}", "-c", _INIT_SCRIPT, "{lifetime_s}"),
        ),
        call=("docker", "exec", "--interactive", "--workdir", "{workdir}", "{name}"),
        end=("docker", "rm", "--force", "{name}"),
        probe=("docker", "version", "--format", "{{.Server.Version}}"),
        fetch=("/bin/sh", "-c", 'docker image inspect "$0" >/dev/null 2>&1 || docker pull "$0"', "{image}"),
    ),
    "apptainer": ContainerCommands(
        start=(
            *("apptainer", "instance", "start", "--containall", "--no-home", *CGROUP_LIMITS),
            *("--no-mount", "hostfs"),  # A site's `mount hostfs = yes` overrides --containall.
            *("--overlay", "{scratch}/overlay", "--workdir", "{scratch}/work"),
            *(NETWORK, FOLDERS, "{image}", "{name}"),
        ),
        call=("apptainer", "exec", "--cleanenv", "--pwd", "{workdir}", "instance://{name}"),
        end=("apptainer", "instance", "stop", "{name}"),
        probe=("apptainer", "version"),
        fetch=(  # Running an image caches it, whereas `pull` would write a second copy.
            *("apptainer", "exec", "--containall", "--no-home", NETWORK),
            *("{image}", "true"),
        ),
    ),
}
