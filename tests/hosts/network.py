"""Hosts for tests: network namespaces h1, h2, … with their own names, /etc/hosts and /dev/shm. It needs root.

Host I has the address 10.94.K.I on its interface netK. These addresses exist only inside the namespaces.
"""

import itertools
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from waiting import wait_until

MASTER = "10.94.0.1"
UCX = {"OMPI_MCA_pml": "ucx", "OMPI_MCA_pml_ucx_tls": "any", "OMPI_MCA_pml_ucx_devices": "any"}
# Options with which mpirun keeps the other ranks running after one has died. orte_execute_quiet (--quiet,
# which Open MPI 5 has removed) suppresses the warning about the lost connection: two threads of mpirun 4.1
# race to print it, which can crash mpirun and lose the ranks' output.
RECOVERY = ("--enable-recovery", "--mca", "orte_execute_quiet", "1")
_names = (f"tutti-{os.getpid()}-{number}" for number in itertools.count())


def is_available():
    """Whether this process can create hosts."""
    has_programs = all(shutil.which(program) for program in ("ip", "nft", "unshare"))
    return (
        has_programs
        and subprocess.run(["unshare", "--net", "--uts", "--mount", "true"], capture_output=True).returncode
        == 0
    )


def parse_shape(text):
    """Returns the number of ranks on each host of each site.

    `4` stands for four hosts with a rank each, `6+6` for two with six, and `1+1/2+3` for two sites
    of two hosts.
    """
    text = str(text)
    if not re.fullmatch(r"[1-9][0-9]*([+/][1-9][0-9]*)*", text):
        raise ValueError(f"'{text}' is not a shape such as 4, 6+6 or 1+1+1/1+1+1")
    return (
        [[1] * int(text)]
        if text.isdigit()
        else [[int(ranks) for ranks in site.split("+")] for site in text.split("/")]
    )


def with_rdma_device(state="4: ACTIVE"):
    """Returns the words before a command that shall find the device mlx5_0 on its simulated host."""
    port = "/sys/class/infiniband/mlx5_0/ports/1"
    script = f'mount -t tmpfs tmpfs /sys/class && mkdir -p {port} && echo {state} >{port}/state && exec "$@"'
    return ["sh", "-c", script, "sh"]


class Process:
    """A program whose standard output and error are in one file."""

    def __init__(self, words, folder, environment):
        self._log = tempfile.NamedTemporaryFile(dir=folder, suffix=".log", delete=False)
        self._popen = subprocess.Popen(
            words, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log
        )
        self._log.close()
        self.pid = self._popen.pid

    @property
    def output(self):
        """Omits a harmless warning, which Open MPI prints on a busy machine if its agent has already called
        exec when mpirun sets the agent's process group."""
        text = Path(self._log.name).read_text(errors="replace")
        return re.sub(r"\[\S+\] plm:rsh: Warning: setpgid\(.*\n", "", text)

    @property
    def is_running(self):
        return self._popen.poll() is None

    def wait_for(self, text, seconds=60):
        wait_until(lambda: text in self.output or not self.is_running, lambda: self.output, seconds)
        assert text in self.output, self.output

    def status(self, seconds=60):
        wait_until(lambda: not self.is_running, lambda: f"it is still running: {self.output}", seconds)
        return self._popen.returncode

    def signal(self, number):
        self._popen.send_signal(number)


class Hosts:
    """Some hosts on the network net0. Use it in a `with` statement, which ends their processes.

    See `parse_shape` for `shape`. If it has several sites, each has a switch with an uplink, and its hosts
    have TUTTI_SITE if `declares_sites`.
    """

    def __init__(self, shape, name="h", declares_sites=True):
        sites = parse_shape(shape)
        self._declares_sites = declares_sites
        self.count = sum(map(len, sites))
        self.name = name
        self.numbers = range(1, self.count + 1)
        # The host of each rank.
        self.places = [host for host, ranks in enumerate(itertools.chain(*sites), 1) for _ in range(ranks)]
        self._site_of = (
            dict(enumerate((site for site, hosts in enumerate(sites, 1) for _ in hosts), 1))
            if len(sites) > 1
            else {}
        )
        self._uplinks = [f"uplink{site}" for site in sorted(set(self._site_of.values()))]
        self.folder = Path(tempfile.mkdtemp())
        self._prefix = next(_names)
        self._processes = []

    def __enter__(self):
        (self.folder / "nsswitch").write_text("passwd: files\ngroup: files\nhosts: files\n")
        self._script(
            "agent",
            'while [ "${1#-}" != "$1" ]; do shift; done\nhost=$1; shift\n'
            'exec "$(dirname "$0")/on" "$host" sh -c "$*"',
        )
        site_cases = "".join(
            f"{self.name}{host}) export TUTTI_SITE=site{site};; "
            for host, site in self._site_of.items()
            if self._declares_sites
        )
        self._script(
            "on",
            f"""host=$1; shift; mkdir -p {self.folder}/$host
case $host in {site_cases} esac
exec ip netns exec {self._prefix}-$host unshare --uts --mount \\
  env TMPDIR={self.folder}/$host sh -c 'hostname $0
  mount --bind {self.folder}/hosts-$0 /etc/hosts; mount --bind {self.folder}/nsswitch /etc/nsswitch.conf
  mount -t tmpfs tmpfs /dev/shm; exec "$@"' $host "$@" """,
        )
        self._ip(None, [f"netns add {self.namespace(name)}" for name in ("switch", *self.numbers)])
        for host in self.numbers:
            self.set_names(host, {f"{self.name}{other}": f"10.94.0.{other}" for other in self.numbers})
            # nsenter needs this link.
            (self.folder / f"net-{self.name}{host}").symlink_to(f"/run/netns/{self.namespace(host)}")
        self.add_network(0)
        switches = [
            command
            for uplink in self._uplinks
            for command in (
                f"link add lan-{uplink} up type bridge",
                f"link add {uplink} type veth peer name to-{uplink}",
                f"link set {uplink} master lan-{uplink} up",
                f"link set to-{uplink} master bridge0 up",
            )
        ]
        if switches:
            self._ip(
                "switch",
                switches
                + [f"link set port0-{host} master lan-uplink{site}" for host, site in self._site_of.items()],
            )
        return self

    def __exit__(self, *_):
        for process in self._processes:
            process.signal(signal.SIGKILL)
        for name in ("switch", *self.numbers):
            for pid in subprocess.run(
                ["ip", "netns", "pids", self.namespace(name)], capture_output=True
            ).stdout.split():
                subprocess.run(["kill", "-KILL", pid], capture_output=True)
        for process in self._processes:
            process.status()
        self._ip(None, [f"netns del {self.namespace(name)}" for name in ("switch", *self.numbers)])
        shutil.rmtree(self.folder)

    def _script(self, name, body):
        (self.folder / name).write_text(f"#!/bin/sh\n{body}\n")
        (self.folder / name).chmod(0o755)

    def _ip(self, host, commands):
        where = [] if host is None else ["-n", self.namespace(host)]
        subprocess.run(["ip", *where, "-batch", "-"], input="\n".join(commands), text=True, check=True)

    def namespace(self, host):
        return f"{self._prefix}-{host if host == 'switch' else f'{self.name}{host}'}"

    def set_names(self, host, addresses):
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in addresses.items())]
        (self.folder / f"hosts-{self.name}{host}").write_text("\n".join(lines) + "\n")

    def add_network(self, k):
        """Connects all hosts by one more switch.

        With fixed neighbors, one that is cut off causes no error, as behind a router.
        """

        def mac(host):
            return f"02:00:00:00:{k:02x}:{host:02x}"

        switch = [f"link add bridge{k} up type bridge"]
        for host in self.numbers:
            switch += [
                f"link add port{k}-{host} type veth peer name net{k} address {mac(host)} netns "
                f"{self.namespace(host)}",
                f"link set port{k}-{host} master bridge{k} up",
            ]
        self._ip("switch", switch)
        for host in self.numbers:
            neighbors = [
                f"neighbor add 10.94.{k}.{other} lladdr {mac(other)} dev net{k}"
                for other in self.numbers
                if other != host
            ]
            self._ip(
                host,
                [
                    "link set lo up",
                    f"address add 10.94.{k}.{host}/24 dev net{k}",
                    f"link set net{k} up",
                    *neighbors,
                ],
            )

    def add_long_link(self, round_trip, loss=0.0, rate=0, mtu=1500, congestion_control="lock cubic"):
        """Connects each host I to the others by the interface farI, with the address 10.94.9.I.

        Each may send `rate` bit/s. `congestion_control` has the format of `ip route`: without "lock", a
        program can choose another one. The default is what a user without root gets on Debian.
        """
        program = Path(__file__).with_name("delay_line.py")
        self.start("switch", sys.executable, program, self.count, round_trip / 2, loss).wait_for("ready")
        for host in self.numbers:
            self._ip("switch", [f"link set far{host} netns {self.namespace(host)}"])
            self._ip(
                host,
                [
                    f"address add 10.94.9.{host}/24 dev far{host}",
                    f"link set far{host} mtu {mtu} txqueuelen 10000 up",
                    f"route replace 10.94.9.0/24 dev far{host} congctl {congestion_control}",
                ],
            )
            if rate:
                self.run(host, f"tc qdisc add dev far{host} root tbf rate {rate}bit burst 128kb latency 50ms")

    def put_behind_nat(self, host, router):
        """Takes a host off net0.

        It then reaches the others only through `router`, which gives each connection a random port.
        """
        self._ip(
            host,
            [
                f"link add inside type veth peer name lan netns {self.namespace(router)}",
                "address flush dev net0",
                "address add 192.168.7.2/24 dev inside",
                "link set inside up",
            ],
        )
        self._ip(router, ["address add 192.168.7.1/24 dev lan", "link set lan up"])
        self._ip(host, ["link set net0 down", "route add default via 192.168.7.1"])
        self.set_names(host, {f"{self.name}{host}": "192.168.7.2"})
        self.run(router, "sysctl -qw net.ipv4.ip_forward=1")
        self.run(
            router,
            [
                "nft",
                "table ip nat { chain out { type nat hook postrouting priority 100; "
                "oifname net0 masquerade fully-random; }; }",
            ],
        )

    def limit_links(self, rate):
        """Limits what each host sends on net0, or what each site sends.

        Within sites, hosts then have 1 Gbit/s.

        `rate` has the format of tc, such as 100mbit.
        """
        limits = [(host, "net0", "1gbit" if self._uplinks else rate) for host in self.numbers]
        for place, interface, limit in limits + [("switch", uplink, rate) for uplink in self._uplinks]:
            self.limit(place, interface, limit)

    def limit(self, place, interface, rate, queue="latency 50ms"):
        """Limits what a host, or the "switch", sends on one interface."""
        self.run(
            place, f"tc qdisc replace dev {interface} root handle 1: tbf rate {rate} burst 128kb {queue}"
        )

    def link_counters(self):
        """Returns a file for each site, or else for each host, with the bytes that it has sent.

        Ranks can read them, too.
        """
        # The /sys of this process shows the interfaces of the switch.
        holder = self.start("switch", "sh", "-c", "echo ready; exec sleep infinity")
        holder.wait_for("ready")
        counters = [(uplink, "tx") for uplink in self._uplinks] or [
            (f"port0-{host}", "rx") for host in self.numbers
        ]
        return [
            Path(f"/proc/{holder.pid}/root/sys/class/net/{interface}/statistics/{way}_bytes")
            for interface, way in counters
        ]

    def cut_off(self, host):
        self._ip("switch", [f"link set port0-{host} nomaster"])

    def reconnect(self, host):
        self._ip("switch", [f"link set port0-{host} master bridge0"])

    def filter_input(self, host, rules):
        self.run(
            host,
            [
                "nft",
                f"table inet firewall {{ chain in {{ type filter hook input priority 0; iifname lo accept; "
                f"{rules}; }}; }}",
            ],
        )

    def sent_bytes(self, host, interface):
        return int(self.run(host, f"cat /sys/class/net/{interface}/statistics/tx_bytes"))

    def tcp_counter(self, host, name):
        names, values = (
            line.split() for line in self.run(host, "grep ^TcpExt /proc/net/netstat").splitlines()
        )
        return int(values[names.index(name)])

    def run(self, host, command):
        """Runs a command in the network of a host, and returns its output."""
        words = shlex.split(command) if isinstance(command, str) else command
        return subprocess.check_output(["ip", "netns", "exec", self.namespace(host), *words], text=True)

    def enter(self, host):
        """Returns the words before a command that shall run on this host."""
        return (
            ["ip", "netns", "exec", self.namespace(host)]
            if host == "switch"
            else [self.folder / "on", f"{self.name}{host}"]
        )

    def start(self, host, *words, **variables):
        environment = {
            **os.environ,
            "TUTTI_TUNING_FILE": "off",
            **{name: str(value) for name, value in variables.items()},
        }
        self._processes.append(
            Process([str(word) for word in (*self.enter(host), *words)], self.folder, environment)
        )
        return self._processes[-1]

    def start_rank(self, rank, *words, host=None, **variables):
        """Starts a rank without MPI, by default on host rank + 1."""
        job = {"RANK": rank, "WORLD_SIZE": self.count, "MASTER_ADDR": MASTER, "MASTER_PORT": 29500}
        return self.start(host or rank + 1, *words, **{**job, **variables})

    def start_ranks(self, *words, places=None, **variables):
        """Starts the ranks of the shape, or a rank on each of `places`."""
        places = places or self.places
        return [
            self.start_rank(rank, *words, host=host, WORLD_SIZE=len(places), **variables)
            for rank, host in enumerate(places)
        ]

    def fabric(self, transports="sysv,cma,self"):
        """Returns the variables with which Open MPI reaches these hosts through UCX's shared memory."""
        library = self.folder / "fabric.so"
        subprocess.check_call(["cc", "-shared", "-fPIC", Path(__file__).with_name("fabric.c"), "-o", library])
        # UCX would not poll a transport before a signal arrives, which cannot cross network namespaces.
        return UCX | {"UCX_TLS": transports, "UCX_ADAPTIVE_PROGRESS": "n", "LD_PRELOAD": str(library)}

    def open_mpi_settings(self, network="net0"):
        """Returns the MCA parameters with which Open MPI reaches these hosts, and sends messages
        over `network`."""
        return {
            "plm": "rsh",
            "plm_rsh_agent": str(self.folder / "agent"),
            "btl": "tcp,vader,self",
            "btl_tcp_if_include": network,
            "oob_tcp_if_include": "net0",
            "mpi_yield_when_idle": "1",
        }

    def mpirun(self, places=None, network="net0"):
        """Returns the command with which host 1 starts the ranks of the shape with Open MPI, or a rank on
        each of `places`."""
        names = ",".join(f"{self.name}{host}" for host in places or self.places)
        settings = [
            word for setting in self.open_mpi_settings(network).items() for word in ("--mca", *setting)
        ]
        return ["mpirun.openmpi", "--allow-run-as-root", "--host", names, "--bind-to", "none", *settings]

    def start_mpirun(self, *words, places=None, network="net0", **variables):
        exports = [word for name in ("TUTTI_TUNING_FILE", *variables) for word in ("-x", name)]
        return self.start(1, *self.mpirun(places, network), *exports, *words, **variables)
