"""Serves the Docker API with Podman, in private network, mount and process namespaces.

Unlike those of container_image.py, these containers have their own addresses, so they can use fixed ports.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import docker

from tests.support.brokers import container_image
from tests.support.clients.raw_client import eventually
from tests.support.runner.prerequisites import require_program, skip_or_fail

TIMEOUT_S = 180
CONFIG = """
[containers]
default_ulimits = []
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
[network]
network_backend = "netavark"
"""
"""Needs neither systemd nor the permission to raise resource limits."""

SCRIPT = """
ip link set lo up
for directory in /run /dev/shm; do mount -t tmpfs tmpfs $directory; done
mount --bind hosts /etc/hosts
CONTAINERS_CONF=$PWD/containers.conf podman --root "$PWD/storage" --runroot /run/storage --storage-driver "$1" \
    --storage-opt "$1.imagestore=$2" --network-config-dir "$PWD/networks" system service --time 0 "unix://$PWD/socket" &
read -r _
"""
"""The first process of the namespaces. When its input is closed, it exits, and the kernel kills all the others."""


@dataclass(frozen=True)
class Podman:
    """A running service.

    Attributes:
        url: The value for DOCKER_HOST.
        client: A Docker client that is connected to the service.
        image: The name of Odradek's image.
        hosts_file: The /etc/hosts of the commands of `run`.
        pid: A process in the network and mount namespaces.
    """

    url: str
    client: docker.DockerClient
    image: str
    hosts_file: Path
    pid: int

    def run(self, *command: object, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a program of the host in the network of the containers, with DOCKER_HOST set."""
        namespaces = [f"--target={self.pid}", "--net", "--mount", f"--pid=/proc/{self.pid}/ns/pid_for_children"]
        argv = ["nsenter", *namespaces, "env", f"DOCKER_HOST={self.url}", *map(str, command)]
        result = subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        assert not (check and result.returncode), result.stdout + result.stderr
        return result

    @contextlib.contextmanager
    def running_health_checks(self) -> Iterator[None]:
        """Run the containers' health checks every second. Podman itself schedules them only with systemd."""
        api, stopped = self.client.api, threading.Event()

        def check_until_stopped() -> None:
            while not stopped.wait(1):
                with contextlib.suppress(docker.errors.APIError):  # a container was removed during the listing
                    for container in api.containers():
                        path = f"/v4.0.0/libpod/containers/{container['Id']}/healthcheck"
                        api.get(api.base_url + path, timeout=TIMEOUT_S)

        thread = threading.Thread(target=check_until_stopped)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()


@contextlib.contextmanager
def run_podman() -> Iterator[Podman]:
    """Start a service that reads the images of container_image.py in place."""
    require_program("podman", package="podman runc netavark")
    if reason := container_image.unavailable_reason():
        skip_or_fail(reason)
    image = container_image.ensure_built()
    store = json.loads(container_image.buildah("info"))["store"]
    command = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "sh", "-ec", SCRIPT, "sh"]
    command += [store["GraphDriverName"], store["GraphRoot"]]
    with tempfile.TemporaryDirectory(prefix="odradek-podman-") as name:  # pytest's paths are too long for a socket
        directory, url = Path(name), f"unix://{name}/socket"
        (directory / "containers.conf").write_text(CONFIG)
        (directory / "hosts").write_text("127.0.0.1 localhost\n")

        def connect() -> docker.DockerClient | None:
            with contextlib.suppress(docker.errors.DockerException):
                return docker.DockerClient(url, timeout=TIMEOUT_S)
            return None

        with subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, start_new_session=True) as process:
            client = eventually(connect, timeout_s=TIMEOUT_S, interval_s=0.2, what="Podman serves its API")
            try:
                yield Podman(url, client, image, directory / "hosts", process.pid)
            finally:
                for container in client.containers.list():
                    container.stop(timeout=0)
                client.containers.prune()  # control groups would outlive the namespaces
                client.close()
