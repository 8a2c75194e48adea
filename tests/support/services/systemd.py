"""Servers that boot systemd in an image's file system, and a client machine, each with its own network namespace."""

from __future__ import annotations

import ctypes
import os
import subprocess
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from tests.support.brokers import container_image
from tests.support.clients.raw_client import eventually
from tests.support.runner.prerequisites import require_program, skip_or_fail

HOST_NAME, SERVER_ADDRESS, CLIENT_ADDRESS = "broker.example.org", "192.0.2.1", "192.0.2.2"
TIMEOUT_S = 180
PATH = "PATH=/usr/local/bin:/usr/sbin:/usr/bin"
HOSTS = f"127.0.0.1 localhost\n{SERVER_ADDRESS} {HOST_NAME} kafka.example.org\n{CLIENT_ADDRESS} nas.example.org\n"
CLUSTER_ADDRESSES = {f"kafka{number}.example.org": f"192.0.2.1{number}" for number in (1, 2, 3)}
HOSTS += "".join(f"{address} {name}\n" for name, address in CLUSTER_ADDRESSES.items())
DEBIAN_SUITES = {"bookworm": 252, "trixie": 257}
"""The version of systemd in Debian 12 and 13."""
INSTALL = "apt-get update -qq; DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends"
SERVER_SETUP = f"{INSTALL} systemd sudo restic openssh-server; systemctl disable ssh"
MINIMAL_SETUP = f"{INSTALL} systemd sudo git; rm -r /var/lib/apt/lists/*"
CLUSTER_SETUP = f"""{INSTALL} systemd sudo openssh-server
{INSTALL} --download-only curl etcd-client etcd-server patroni postgresql python3-etcd
echo 'Acquire::Retries "0";' > /etc/apt/apt.conf.d/offline
useradd --create-home --password '*' alice; echo 'alice ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/alice
runuser -u alice -- sh -ec 'cd; mkdir .ssh; cd .ssh; ssh-keygen -q -t ed25519 -N "" -f id_ed25519
    cp id_ed25519.pub authorized_keys; echo StrictHostKeyChecking no > config'
"""
"""An administrator has sudo and SSH between the machines. Patroni's packages can be installed without a network."""
CLONE_NEWNET = 0x40000000
SFTP_SERVER = """
cd "$1" && mount --rbind /dev dev && mkdir -p run/sshd
exec chroot . sh -ec 'useradd --create-home --password "*" restic
    /usr/sbin/sshd -o AuthorizedKeysFile=/keys; echo; read -r _'
"""
BOOT = """
mount --bind "$1" "$1" && cd "$1"
mount -t proc proc proc && mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys && mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/pts && mount -t devpts -o ptmxmode=666 devpts dev/pts && ln -s pts/ptmx dev/ptmx
pivot_root . media && umount --lazy /media
exec env -i container=test setpriv --bounding-set=-sys_module,-sys_time,-sys_rawio /lib/systemd/systemd
"""
"""The kernel's settings are read-only and there are no block devices, so systemd cannot change the host."""


class Server:
    """Runs commands on the server and on the client machine."""

    def __init__(self, directory: Path, image: str, cgroup: Path, server_network: int, client_network: int) -> None:
        self.name = ""
        self._image = image
        self._resources = ExitStack()
        self._directory = directory
        self._cgroup = cgroup
        self._server_network = server_network
        self._client_network = client_network
        self._process: subprocess.Popen[bytes] | None = None
        self._init_pid = ""

    def install(self, machine_name: str) -> None:
        """Boot a new machine that has only the packages. It gets the address of any previous one."""
        self.kill()
        self.name, self.root = machine_name, self._create_root()
        (self.root / "etc/hostname").write_text(machine_name)
        self.boot()

    def start_sftp_server(self) -> Path:
        """Serve the user restic at nas.example.org, and return the file for its authorized keys."""
        root = self._create_root()
        command = ["nsenter", f"--target={self._client_network}", "--net", "unshare", "--mount", "--pid", "--fork"]
        self._resources.enter_context(_hold([*command, "sh", "-ec", SFTP_SERVER, "sh", str(root)]))
        return root / "keys"

    def close(self) -> None:
        """Remove all machines."""
        with self._resources:
            self.kill()

    def _create_root(self) -> Path:
        container = container_image.Container(self._image, self._directory)
        self._resources.callback(container.close)
        (container.root / "etc/hosts").write_text(HOSTS + Path("/etc/hosts").read_text())
        return container.root

    def boot(self) -> None:
        """Start systemd, and wait until it has started the enabled units."""
        command = ["sh", "-ec", f'mkdir {self._cgroup}; echo $$ > {self._cgroup}/cgroup.procs; exec "$@"', "sh"]
        command += ["nsenter", f"--target={self._server_network}", "--net", "unshare", "--cgroup", "--ipc", "--mount"]
        command += ["--uts", "--pid", "--kill-child", "sh", "-ec", BOOT, "sh", str(self.root)]
        self._process = process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)

        def has_booted() -> bool:
            assert process.poll() is None, "systemd has exited"
            self._init_pid = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().strip()
            # Before the root directory has changed, a command would run on the host's files.
            if not self._init_pid or Path(f"/proc/{self._init_pid}/comm").read_text() != "systemd\n":
                return False
            return self.run("systemctl is-system-running || true").strip() in ("running", "degraded")

        eventually(has_booted, timeout_s=TIMEOUT_S, interval_s=0.2, what="systemd has booted")

    def shut_down(self) -> None:
        """Stop all units in order."""
        assert self._process is not None
        subprocess.run(["kill", "-s", "RTMIN+4", self._init_pid], check=True)
        self._process.wait(TIMEOUT_S)
        self.kill()

    def kill(self) -> None:
        """End all processes immediately."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
            eventually(lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text(), timeout_s=TIMEOUT_S)
            for directory in sorted(self._cgroup.glob("**/"), reverse=True):
                directory.rmdir()

    def run(self, script: str, *, is_online: bool = False, timeout_s: float = TIMEOUT_S) -> str:
        """Run shell code on the server as root in /root, and return its output.

        Args:
            is_online: Use the host's network, which reaches the package indexes, and allow time for a build.
        """
        show_log = "journalctl --no-pager | grep -v 'login succeeded' | tail -n 40 >&2"
        script = f"show_log() {{ {show_log}; }}; trap '[ $? = 0 ] || show_log' EXIT; cd /root\n{script}"
        network = [f"--net=/proc/{os.getppid()}/ns/net"] if is_online else []  # this thread may have left it
        command = ["nsenter", f"--target={self._init_pid}", "--all", *network, "env", "-i", PATH, "sh", "-ec", script]
        return _run(command, timeout_s=container_image.BUILD_TIMEOUT_S if is_online else timeout_s)

    @contextmanager
    def drop_packets(self, *, except_clients: bool = False) -> Iterator[None]:
        """Silently discard the packets from and to other machines."""
        iptables = require_program("iptables", package="iptables")

        def change_rules(action: str) -> None:
            for chain, interface, peer in (("INPUT", "-i", "-s"), ("OUTPUT", "-o", "-d")):
                rule = [
                    chain,
                    interface,
                    "eth0",
                    *(["!", peer, CLIENT_ADDRESS] if except_clients else []),
                    "-j",
                    "DROP",
                ]
                _run(["nsenter", f"--target={self._server_network}", "--net", iptables, "-w", action, *rule])

        change_rules("--append")
        try:
            yield
        finally:
            change_rules("--delete")

    @contextmanager
    def enter_client_network(self) -> Iterator[None]:
        """Move this thread, and the threads and processes that it starts, to the network of the client machine."""
        setns = ctypes.CDLL(None).setns
        with open("/proc/thread-self/ns/net") as own, open(f"/proc/{self._client_network}/ns/net") as client:
            assert setns(client.fileno(), CLONE_NEWNET) == 0
            try:
                yield
            finally:
                assert setns(own.fileno(), CLONE_NEWNET) == 0

    def client_command(self, *command: object) -> list[str]:
        """Return the command line that runs a program of the host on the client machine, in the test's directory."""
        script = f'cd {self._directory}; mount --bind {self.root}/etc/hosts /etc/hosts; exec "$@"'
        namespaces = ["nsenter", f"--target={self._client_network}", "--net", "unshare", "--mount"]
        return [*namespaces, "sh", "-ec", script, "sh", *map(str, command)]

    def run_client(self, *command: object, stdin: str = "") -> str:
        """Run a program on the client machine, and return its output."""
        return _run(self.client_command(*command), stdin)


def _run(command: list[str], stdin: str = "", timeout_s: float = TIMEOUT_S) -> str:
    # Linux may divide CPU time by session. In pytest's, the other tests would starve the low-priority `make install`.
    result = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=timeout_s, check=False, start_new_session=True
    )
    assert not result.returncode, f"{command[-1]}\n{result.stdout}{result.stderr}"
    return result.stdout


@contextmanager
def _hold(command: list[str]) -> Iterator[int]:
    """Start a command that prints a line and then waits for the end of its input. Yield its pid."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        yield process.pid


def _build_image(base: str, setup: str, kind: str = "server") -> str:
    if (name := f"{base}-{kind}") not in container_image.buildah("images", "--format", "{{.Name}}:{{.Tag}}").split():
        container = container_image.buildah("from", base)
        container_image.buildah("run", "--isolation=chroot", "--user=0", container, "sh", "-ec", setup, timeout_s=600)
        container_image.buildah("commit", "--quiet", "--rm", container, name, timeout_s=600)
    return name


@contextmanager
def _run_servers(directory: Path, addresses: Mapping[str, str], build: Callable[[], str]) -> Iterator[list[Server]]:
    """Boot a server for each host name. The client machine has the bridge that connects them."""
    ip = require_program("ip", package="iproute2")
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    hierarchy = next((path for _, path, kind, *_ in mounts if kind == "cgroup2"), None)
    if reason := container_image.unavailable_reason() or ("" if hierarchy else "systemd needs cgroup v2"):
        skip_or_fail(reason)
    own_cgroup = Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip()
    with ExitStack() as stack:

        def create_network(address: str, link: str) -> int:
            script = f"{ip} link set lo up; {ip} link add eth0 {link}; {ip} address add {address}/24 dev eth0"
            script += f"; {ip} link set eth0 up; echo; read -r _"
            return stack.enter_context(_hold(["unshare", "--net", "sh", "-ec", script]))

        image, servers = build(), []
        client_network = create_network(CLIENT_ADDRESS, "address 02:00:00:00:00:02 type bridge")
        for name, address in addresses.items():
            port = f"port{len(servers)}"
            network = create_network(address, f"type veth peer name {port} netns {client_network}")
            _run(["nsenter", f"--target={client_network}", "--net", ip, "link", "set", port, "master", "eth0", "up"])
            cgroup = Path(f"{hierarchy}{own_cgroup}") / f"odradek-test-{uuid.uuid4().hex}"
            servers.append(server := Server(directory, image, cgroup, network, client_network))
            stack.callback(server.close)
            server.install(name)
        yield servers


@contextmanager
def run_server(directory: Path, suite: str, *, is_minimal: bool = False) -> Iterator[Server]:
    """Boot a server with a release of Debian. It has Odradek, or if it is minimal, only systemd, sudo and Git."""

    def build() -> str:
        if is_minimal:
            return _build_image(container_image.ensure_base_built(suite), MINIMAL_SETUP)
        return _build_image(container_image.ensure_built(suite), SERVER_SETUP)

    with _run_servers(directory, {HOST_NAME: SERVER_ADDRESS}, build) as [server]:
        assert server.run("systemctl --version").startswith(f"systemd {DEBIAN_SUITES[suite]} ")
        yield server


def run_cluster_servers(directory: Path, suite: str) -> AbstractContextManager[list[Server]]:
    """Boot three servers that have Odradek and `CLUSTER_SETUP`."""
    return _run_servers(
        directory,
        CLUSTER_ADDRESSES,
        lambda: _build_image(container_image.ensure_built(suite), CLUSTER_SETUP, "cluster"),
    )
