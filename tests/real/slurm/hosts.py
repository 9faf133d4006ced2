"""A Slurm cluster of separate hosts on this machine: a login host and four nodes of 8 declared GPUs.

    sudo .venv/bin/python -m tests.real.slurm.hosts [COMMAND...]     runs a command, or a shell, on the login host

Each host has its own network, hostname, process ids, /etc/hosts, /tmp and /dev/shm. All see the folder `shared`, and
the machine's files outside /tmp, which stand for installed software. No host has a route out.

The hosts are as awkward as ordinary clusters: a node's own name maps to 127.0.1.1, its first interface leads nowhere,
the proxy variables name a dead port, and TMPDIR and the hub's cache are local.

A host lives as long as its first process, which ends when a pipe from this process closes. So the cluster goes down
even if this process is killed, and it changes nothing of the machine's own network, mounts or /etc.
"""

import contextlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import psutil

from tests.support.slurm import NODES, ROOT, until

LOGIN = "login"
ADDRESSES = {LOGIN: "10.77.0.10"} | {name: f"10.77.0.{i}" for i, name in enumerate(NODES, 1)}
_PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin:/sbin"
_DAEMONS = ("munged", "slurmctld", "slurmd", "slurmscriptd")
_NAMESPACES = ("--net", "--uts", "--mount", "--ipc", "--pid")

_BOOT = """
own=$1; hostname "${own##*/}"; shift
mount --bind "$own/hosts" /etc/hosts
mount --bind "$own/../nsswitch.conf" /etc/nsswitch.conf
mount -t tmpfs tmpfs /dev/shm
mount -t sysfs sysfs /sys || true
for kept; do mkdir -p "$own$kept"; mount --rbind "$kept" "$own$kept"; done
mount --rbind "$own/tmp" /tmp
echo ready; read -r _
"""
_CONF = """
ClusterName=hosts
SlurmctldHost=login({login})
SlurmUser=root
AuthInfo=socket={state}/munge.socket,cred_expire={cred_expire_s}
StateSaveLocation=/tmp/spool
SlurmdSpoolDir=/tmp/spool
SlurmctldPidFile=/tmp/slurmctld.pid
SlurmdPidFile=/tmp/slurmd.pid
SlurmctldLogFile={state}/slurmctld.log
SlurmdLogFile={state}/slurmd-%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
GresTypes=gpu
DefMemPerCPU=1024
SchedulerParameters=sched_interval=2,bf_interval=2,batch_sched_delay=0
SlurmdParameters=config_overrides
MpiDefault=none
MailProg=/bin/true
ReturnToService=2
SlurmdTimeout={slurmd_timeout_s}
KillWait=15
MinJobAge=3600
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=node[1-4] Sockets=2 CoresPerSocket=4 ThreadsPerCore=2 RealMemory=65536 Gres=gpu:8
PartitionName=debug Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""


def why_unavailable():
    """Return what this machine lacks for the cluster, or ""."""
    if os.geteuid() != 0:
        return "a cluster of separate hosts needs root"
    for program in ("slurmctld", "munged", "ip", "tc", "nsenter", "unshare"):
        if not shutil.which(program, path=_PATH):
            return f"{program} is missing; run `make install-system`"
    tried = _run(["unshare", *_NAMESPACES, "--fork", "--mount-proc", "true"], check=False)
    return f"this machine allows no namespaces: {tried.stderr.strip()}" if tried.returncode else ""


def _run(argv, *, check=True, env=None, **options):
    done = subprocess.run(
        list(map(str, argv)),
        env=env or {"PATH": _PATH},
        capture_output=True,
        text=True,
        check=False,
        **options,
    )
    assert not (check and done.returncode), f"{shlex.join(done.args)}: {done.stderr}"
    return done


def _mac(host):
    return f"02:00:00:77:00:{int(ADDRESSES[host].rpartition('.')[2]):02d}"


class Hosts:
    """The cluster, as a context manager.

    slurmd_timeout_s: after which Slurm gives up a silent node; 300 is Slurm's default.
    silent: a cut link gives no error at all. Otherwise neighbours soon report "no route to host".
    """

    def __init__(self, shared, *, slurmd_timeout_s=300, silent=True):
        self.shared = Path(shared).resolve()
        self._slurmd_timeout_s, self._silent = slurmd_timeout_s, silent
        self._inits = {}
        self._cut = set()

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            # The path is short, since it holds a socket.
            self._state = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hosts-")))
            stack.callback(lambda: [self._power_off(host) for host in list(self._inits)])
            self._configure()
            self._start_login()
            for node in NODES:
                self.boot(node)
            self.until_idle()
            self._close = stack.pop_all().close
        return self

    def __exit__(self, *_):
        self._close()

    def _configure(self):
        state = self._state
        state.chmod(0o755)
        self.conf, self.clients = state / "slurm.conf", state / "bin"
        settings = {"slurmd_timeout_s": self._slurmd_timeout_s, "cred_expire_s": 10}
        self.conf.write_text(_CONF.format(login=ADDRESSES[LOGIN], state=state, **settings))
        # Slurm 22.05 always loads a cgroup plugin. Version 1 starts anywhere, since nothing here uses it.
        release = int(re.findall(r"\d+", _run(["slurmd", "-V"]).stdout)[0])
        (state / "cgroup.conf").write_text(f"CgroupPlugin={'cgroup/v1' if release <= 22 else 'disabled'}\n")
        # Slurm sets CUDA_VISIBLE_DEVICES only for character devices. Nothing opens these.
        for i in range(8):
            _run(["mknod", state / f"gpu{i}", "c", 195, i])
        sockets = f"Name=gpu File={state}/gpu[0-3] Cores=0-3\nName=gpu File={state}/gpu[4-7] Cores=4-7\n"
        (state / "gres.conf").write_text(sockets)
        (state / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        (state / "munge.key").touch(0o600)
        (state / "munge.key").write_bytes(os.urandom(128))
        (self.shared / "home").mkdir(parents=True, exist_ok=True)
        self.env = {
            "PATH": _PATH,
            "LANG": "C.UTF-8",
            "HOME": str(self.shared / "home"),
            "TMPDIR": "/tmp/scratch",
            "HF_HOME": "/tmp/hub-cache",
            "SLURM_CONF": str(self.conf),
            "DO_NOT_TRACK": "1",
            "VLLM_CACHE_ROOT": str(Path.home() / ".cache/vllm"),  # A cold one adds to each start.
        } | dict.fromkeys(("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"), "http://127.0.0.1:9")

    def _start_login(self):
        self._power_on(LOGIN)
        address = f"addr add {ADDRESSES[LOGIN]}/24 dev eth0"
        self._ip(LOGIN, f"link add eth0 address {_mac(LOGIN)} type bridge", address, "link set eth0 up")
        self._know_neighbours(LOGIN)
        files = [f"--key-file={self._state}/munge.key", f"--socket={self._state}/munge.socket"]
        files += [f"--{kind}-file=/tmp/munged.{kind}" for kind in ("pid", "log", "seed")]
        self._daemon(LOGIN, "munged", "--force", *files)
        self._daemon(LOGIN, "slurmctld")
        self.clients.mkdir()
        for name in ("sbatch", "scontrol", "squeue", "sinfo", "scancel"):
            enter = shlex.join(self._enter(LOGIN, ["env", f"SLURM_CONF={self.conf}", f"PATH={_PATH}", name]))
            (self.clients / name).write_text(f'#!/bin/sh\nexec {enter} "$@"\n')
            (self.clients / name).chmod(0o755)

    def _power_on(self, host):
        own = self._state / host
        shutil.rmtree(own, ignore_errors=True)
        for name in ("scratch", "spool"):
            (own / "tmp" / name).mkdir(parents=True)
        names = {"localhost": "127.0.0.1"} | ADDRESSES | ({} if host == LOGIN else {host: "127.0.1.1"})
        (own / "hosts").write_text("".join(f"{address} {name}\n" for name, address in names.items()))
        slurm = Path(shutil.which("slurmd", path=_PATH)).parents[1]
        wanted = {self.shared, ROOT, Path(sys.prefix), Path(sys.base_prefix), slurm, self._state}
        kept = sorted(path for path in wanted if path.is_relative_to("/tmp"))
        argv = [
            "unshare",
            *_NAMESPACES,
            "--kill-child",
            "--mount-proc",
            "bash",
            "-ec",
            _BOOT,
            "boot",
            own,
            *kept,
        ]
        pipe = subprocess.PIPE
        parent = subprocess.Popen(argv, stdin=pipe, stdout=pipe, env={"PATH": _PATH}, start_new_session=True)
        self._inits[host] = parent, None
        assert parent.stdout.readline() == b"ready\n", f"{host} did not boot"
        self._inits[host] = parent, psutil.Process(parent.pid).children()[0].pid
        self._ip(host, "link set lo up")

    def _power_off(self, host):
        parent, _ = self._inits.pop(host)
        parent.stdin.close()
        parent.wait()
        parent.stdout.close()

    def _pid(self, host):
        return self._inits[host][1]

    def _enter(self, host, argv, cwd=ROOT):
        return [
            "nsenter",
            f"--target={self._pid(host)}",
            *_NAMESPACES,
            "env",
            "-C",
            str(cwd),
            *map(str, argv),
        ]

    def _daemon(self, host, *argv):
        """A daemon keeps its output open, so that goes to a file."""
        log = self._state / "daemons.log"
        with log.open("a") as out:
            status = subprocess.call(
                self._enter(host, argv), env=self.env, stdin=subprocess.DEVNULL, stdout=out, stderr=out
            )
        assert not status, log.read_text()

    def _ip(self, host, *commands, program="ip"):
        _run(
            ["nsenter", f"--target={self._pid(host)}", "--net", program, "-batch", "-"],
            input="\n".join(commands),
        )

    def _know_neighbours(self, host):
        """Fix the neighbours' addresses, also those that a packet has taught the host since its link came up."""
        others = ADDRESSES.keys() - {host} if self._silent else ()
        self._ip(
            host, *(f"neigh replace {ADDRESSES[other]} lladdr {_mac(other)} dev eth0" for other in others)
        )

    # -- using it -----------------------------------------------------------------------------------------

    def run(self, host, *argv, cwd=ROOT, **env):
        """Run a command on a host, to its end."""
        return _run(self._enter(host, argv, cwd), env=self.env | env, check=False, stdin=subprocess.DEVNULL)

    def executor(self, *words, **env):
        """Run `python -m executor` on the login host."""
        return self.run(LOGIN, sys.executable, "-m", "executor", *words, **env)

    def local_path(self, host, path):
        """Return where this process finds a path below a host's own /tmp."""
        return self._state / host / Path(path).relative_to("/")

    def signal(self, host, pid, number):
        assert self.run(host, "bash", "-c", f"kill -{int(number)} {pid}").returncode == 0

    def processes(self, *hosts):
        """Return all but the daemons on these nodes; by default on every node that can be reached."""
        inits = [self._pid(host) for host in hosts or (self._inits.keys() - self._cut - {LOGIN})]
        spaces, found = {os.readlink(f"/proc/{pid}/ns/pid") for pid in inits}, []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                is_there = os.readlink(f"/proc/{process.pid}/ns/pid") in spaces
                if is_there and process.pid not in inits and process.name() not in _DAEMONS:
                    found.append(process)
        return found

    def processes_of(self, job_id):
        """Return all but those of other jobs."""
        found = []
        for process in self.processes():
            with contextlib.suppress(psutil.Error, OSError):
                jobs = {each.environ().get("SLURM_JOB_ID") for each in (process, *process.parents()[:-1])}
                if jobs <= {job_id, None} and process.name() != "slurmstepd":
                    found.append(process)
        return found

    def bytes_queued(self, sender, receiver):
        """Return how many bytes one host has written to another that have not yet arrived."""
        rows = self.run(sender, "ss", "-Htn", "dst", ADDRESSES[receiver]).stdout.splitlines()
        return sum(int(row.split()[2]) for row in rows)

    def steps(self, job_id):
        """Return the node of each live step of the job, by the step's name."""
        rows = [
            row.split("|") for row in self.run(LOGIN, "squeue", "-s", "-h", "-o", "%i|%j|%N").stdout.split()
        ]
        return {name: node for step, name, node in rows if step.startswith(f"{job_id}.") and name != "batch"}

    def until_idle(self):
        def states():
            return self.run(LOGIN, "sinfo", "-h", "-N", "-o", "%T").stdout.split()

        until(lambda: states() == ["idle"] * len(NODES), 120.0, (self._state / "slurmctld.log").read_text)

    # -- what happens to hosts ----------------------------------------------------------------------------

    def cut(self, node):
        """Drop every packet from and to the node."""
        self._cut.add(node)
        self._ip(LOGIN, f"link set {node} nomaster")

    def mend(self, node):
        self._cut.discard(node)
        self._ip(LOGIN, f"link set {node} master eth0")

    def limit_rate(self, node, mbit_per_s):
        """Limit the node's link, in each direction."""
        rule = f"root tbf rate {mbit_per_s}mbit burst 256kb latency 100ms"
        self._ip(LOGIN, f"qdisc replace dev {node} {rule}", program="tc")
        self._ip(node, f"qdisc replace dev eth0 {rule}", program="tc")

    def power_off(self, node):
        """Cut the node's power. No connection is reset, and Slurm is not told."""
        self._ip(LOGIN, f"link del {node}")
        self._cut.discard(node)
        self._power_off(node)

    def give_up(self, node):
        """Do at once what Slurm does with a silent node after `slurmd_timeout_s`."""
        self.run(LOGIN, "scontrol", "update", f"nodename={node}", "state=down", "reason=test")

    def fail_node(self, node):
        """Cut the node's power, and tell Slurm at once."""
        self.power_off(node)
        self.give_up(node)

    def boot(self, node):
        """Start a node, with an empty /tmp."""
        self._power_on(node)
        self._ip(
            node, "link add docker0 type bridge", "addr add 172.17.0.1/16 dev docker0", "link set docker0 up"
        )
        peer = f"peer name eth0 address {_mac(node)} netns {self._pid(node)}"
        self._ip(LOGIN, f"link add {node} type veth {peer}", f"link set {node} master eth0 up")
        self._ip(node, f"addr add {ADDRESSES[node]}/24 dev eth0", "link set eth0 up")
        self._know_neighbours(node)
        self._daemon(node, "slurmd", "-N", node)

    def mend_nodes(self):
        """Boot the nodes that are off."""
        for node in NODES:
            if node not in self._inits:
                self.boot(node)


@contextlib.contextmanager
def filled(disk):
    """Keep a file system full, also while others delete files on it."""
    done = threading.Event()

    def fill(filler):
        while not done.wait(0.01):
            with contextlib.suppress(OSError):
                while filler.write(bytes(65536)):
                    pass

    with tempfile.TemporaryFile(dir=disk, buffering=0) as filler:
        (filling := threading.Thread(target=fill, args=(filler,))).start()
        try:
            until(lambda: not shutil.disk_usage(disk).free)
            yield
        finally:
            done.set()
            filling.join()


def main(argv):
    if reason := why_unavailable():
        sys.exit(f"error: {reason}")
    with tempfile.TemporaryDirectory(prefix="shared-") as shared, Hosts(shared) as hosts:
        print(
            f"on the login host; the shared folder is $SHARED, {shared}, and is deleted afterwards",
            flush=True,
        )
        env = hosts.env | {"SHARED": shared, "TERM": os.environ.get("TERM", "dumb")}
        return subprocess.call(hosts._enter(LOGIN, argv or ["bash"]), env=env)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
