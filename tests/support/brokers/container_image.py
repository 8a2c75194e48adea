"""Builds and runs the container image without Docker, using buildah's chroot isolation and mmdebstrap.

Images are cached in build/image. The Debian base image is kept until `make clean`, and the Odradek image is rebuilt
when its input files change. Containers share the host network. The image is compiled only with FULL=1.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import hashlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from odradek._version import VERSION
from tests.support.brokers.process import POLL_INTERVAL_S, READY_LINE, ROOT
from tests.support.clients.raw_client import eventually
from tests.support.runner.sweeps import sized

TOOLS = ("buildah", "mmdebstrap", "make")
DEBIAN_SUITE = "trixie"
FORM = sized("pure", full="compiled")
BUILD_DIR = ROOT / "build" / "image"
BASE = "localhost/odradek-test-base"
REPOSITORY = "localhost/odradek-test"
DOCUMENTED_NAME = f"odradek:{VERSION}"
BUILD_TIMEOUT_S = 1800
USER_ID = 1000
SOURCE_SUFFIXES = {".py", ".css", ".html", ".js", ".sql", ".svg"}
HOST_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
CERTIFICATES_IN_BASE = "etc/ssl/certs/of-the-host.crt"


def _can_mount_overlay() -> bool:
    """Return whether the kernel, the privileges and the file system of BUILD_DIR allow an OverlayFS mount."""
    BUILD_DIR.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=BUILD_DIR) as directory:
        script = "mkdir l u w m && unshare --mount mount -t overlay -o lowerdir=l,upperdir=u,workdir=w overlay m"
        return subprocess.run(["sh", "-c", script], cwd=directory, capture_output=True, check=False).returncode == 0


@functools.cache
def _buildah_command() -> tuple[str, ...]:
    """Prefer OverlayFS, because the vfs driver copies the whole image for each container."""
    driver = "overlay" if _can_mount_overlay() else "vfs"
    options = ("--storage-opt", "overlay.skip_mount_home=true") if driver == "overlay" else ()
    directories = ("--root", str(BUILD_DIR / driver / "storage"), "--runroot", str(BUILD_DIR / driver / "run"))
    return "buildah", *directories, "--storage-driver", driver, *options


@functools.cache
def unavailable_reason() -> str:
    """Return why images cannot be built on this machine, or an empty string."""
    if os.geteuid():
        return "building images requires root"
    missing_tools = [tool for tool in TOOLS if shutil.which(tool) is None]
    return f"not installed: {', '.join(missing_tools)}" if missing_tools else ""


def buildah(*arguments: str, timeout_s: float = 180) -> str:
    """Run buildah and return its output."""
    result = subprocess.run(
        [*_buildah_command(), *arguments], capture_output=True, text=True, timeout=timeout_s, check=False
    )
    assert result.returncode == 0, f"buildah {shlex.join(arguments)}:\n{result.stdout}{result.stderr}"
    return result.stdout.strip()


@contextlib.contextmanager
def _build_lock() -> Iterator[None]:
    """Serialize builds across pytest workers."""
    BUILD_DIR.mkdir(parents=True, exist_ok=True)
    with (BUILD_DIR / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def ensure_built(suite: str = DEBIAN_SUITE) -> str:
    """Return the image name for the current sources and a Debian release, building the image if necessary."""
    name, base = f"{REPOSITORY}:{suite}-{FORM}-{_hash_build_context()}", ensure_base_built(suite)
    with _build_lock():
        if name not in _list_images():
            _build(name, base)
        if suite == DEBIAN_SUITE:
            buildah("tag", name, DOCUMENTED_NAME)  # a later build of other sources may have taken this name
    return name


def ensure_base_built(suite: str) -> str:
    """Return the name of the minimal image of a Debian release, building it if necessary."""
    base = f"{BASE}:{suite}"
    with _build_lock():
        if base not in _list_images():
            _build_base(base, suite)
    return base


def _list_images() -> list[str]:
    return buildah("images", "--format", "{{.Name}}:{{.Tag}}").splitlines()


def _hash_build_context() -> str:
    """Hash the image's input files."""
    paths = [ROOT / name for name in ("Makefile", "setup.py", "pyproject.toml")]
    paths += [path for path in (ROOT / "docker").iterdir() if path.is_file()]
    for package in ("broker", "config", "src", "protocol", "storage"):
        paths += (path for path in (ROOT / package).rglob("*") if path.suffix in SOURCE_SUFFIXES)
    content = hashlib.sha256()
    for path in sorted(paths):
        content.update(str(path.relative_to(ROOT)).encode() + path.read_bytes())
    return content.hexdigest()[:16]


def _build(name: str, base: str) -> None:
    builder = shlex.join(_buildah_command())
    options = f"--isolation chroot --layers=false --quiet --build-arg BASE={base} --tag {name}"
    pure = "1" if FORM == "pure" else ""
    subprocess.run(
        ["make", "--no-print-directory", "image", f"PURE={pure}", f"BUILDER={builder}", f"IMAGE_OPTIONS={options}"],
        cwd=ROOT,
        check=True,
        timeout=BUILD_TIMEOUT_S,
        stdout=subprocess.DEVNULL,
    )


def _build_base(name: str, suite: str) -> None:
    """Build a minimal Debian base with the host's package index config and certificates."""
    container = buildah("from", "scratch")
    root = Path(buildah("mount", container))
    # As in Debian's official image, dpkg does not flush each file and apt does not download translations.
    options = ("--variant=minbase", "--dpkgopt=force-unsafe-io", '--aptopt=Acquire::Languages "none"')
    command = ["mmdebstrap", *options, suite, str(root)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=BUILD_TIMEOUT_S, check=False)
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr
    if HOST_CERTIFICATES.exists():
        certificates = root / CERTIFICATES_IN_BASE
        certificates.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(HOST_CERTIFICATES, certificates)
    (root / "etc" / "pip.conf").write_text(_pip_config(), encoding="utf-8")
    buildah("commit", "--quiet", "--rm", container, name, timeout_s=BUILD_TIMEOUT_S)


def _pip_config() -> str:
    """Return the host's pip config without host-specific paths."""
    command = [sys.executable, "-m", "pip", "config", "list"]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    matches = re.findall(r"^(?:global|install|:env:)\.([a-z-]+)='(.*)'$", output, re.MULTILINE)
    settings = {key: value for key, value in matches if key in ("index-url", "extra-index-url", "trusted-host")}
    if HOST_CERTIFICATES.exists():
        settings["cert"] = f"/{CERTIFICATES_IN_BASE}"
    return "[global]\n" + "".join(f"{key} = {value}\n" for key, value in settings.items())


class Container:
    """A container and its main process."""

    def __init__(self, image: str, directory: Path) -> None:
        self.name = buildah("from", image)
        self.root = Path(buildah("mount", self.name))
        self.log_path = directory / f"{self.name}.log"
        self.process: subprocess.Popen[bytes] | None = None  # the buildah process, set by start()

    def start(
        self,
        *command: str,
        environment: Mapping[str, str] | None = None,
        volumes: Mapping[Path, str] | None = None,
    ) -> None:
        """Start a command, or the image's default command."""
        argv = [*_buildah_command(), "run", *self._options(environment, volumes), self.name, "--"]
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(
                [*argv, *(command or ("/etc/kafka/docker/run",))],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def wait_ready(self, timeout_s: float = 120) -> None:
        """Wait until the broker logs that it has started."""

        def ready() -> bool:
            assert self.process is not None and self.process.poll() is None, self.log_text()
            return READY_LINE in self.log_text()

        eventually(ready, timeout_s=timeout_s, interval_s=POLL_INTERVAL_S, what="the container is ready")

    def run(self, *command: str, environment: Mapping[str, str] | None = None, stdin: str = "") -> str:
        """Run a command in the container, like `docker exec`, and return its output."""
        argv = [*_buildah_command(), "run", *self._options(environment, None), self.name, "--", *command]
        result = subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=60, check=False)
        assert result.returncode == 0, f"{shlex.join(command)}:\n{result.stdout}{result.stderr}"
        return result.stdout

    @staticmethod
    def _options(environment: Mapping[str, str] | None, volumes: Mapping[Path, str] | None) -> Sequence[str]:
        options = ["--isolation", "chroot"]
        for name, value in (environment or {}).items():
            options += ["--env", f"{name}={value}"]
        for source, target in (volumes or {}).items():
            options += ["--volume", f"{source}:{target}"]
        return options

    def log_text(self) -> str:
        """Return the main process's output."""
        return self.log_path.read_text(encoding="utf-8", errors="replace")

    def broker_pid(self) -> int:
        """Return the pid of the `odradek serve` process among buildah's descendants."""
        assert self.process is not None
        descendants = [self.process.pid]
        for pid in descendants:
            with contextlib.suppress(FileNotFoundError):
                argv = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
                if b"serve" in argv and os.stat(f"/proc/{pid}").st_uid == USER_ID:
                    return pid
                for thread in Path(f"/proc/{pid}/task").iterdir():
                    descendants += map(int, (thread / "children").read_text().split())
        raise AssertionError(f"no broker is running:\n{self.log_text()}")

    def stop(self, signum: signal.Signals = signal.SIGTERM, *, timeout_s: float = 30) -> int:
        """Send the broker a signal, as `docker stop` does, and return the exit status."""
        os.kill(self.broker_pid(), signum)
        return self.wait(timeout_s=timeout_s)

    def wait(self, *, timeout_s: float = 30) -> int:
        """Wait for the main process to exit."""
        assert self.process is not None
        status = self.process.wait(timeout_s)
        self.process = None
        return status

    def close(self) -> None:
        """Kill any remaining processes and remove the container."""
        if self.process is not None and self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
        buildah("rm", self.name)


def changed_files(root: Path, *, since: float) -> list[str]:
    """Return the files under a directory that were modified after `since`, excluding mounted volumes."""
    matches = []
    for directory, _, names in os.walk(root):
        paths = (os.path.join(directory, name) for name in names)
        matches += [path for path in paths if os.lstat(path).st_mtime > since]
    return matches


if __name__ == "__main__":  # prebuild the image so that tests do not wait for it
    print(ensure_built())
