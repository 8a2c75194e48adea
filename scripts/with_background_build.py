"""Runs a command immediately, and builds missing or stale compiled modules meanwhile (`make run`).

The command replaces this process, so it receives signals directly. The build ends when the command does.
"""

import os
import signal
import sys
from contextlib import suppress
from typing import NoReturn

from odradek import _compiled

LOG_PATH = "build/compile.log"
ADVICE_PATH = "build/advice.txt"


def report(message: str, advice: str) -> None:
    """Print one line to standard error, and store the advice that `odradek status` gives from now on."""
    with suppress(OSError):  # the checkout may be read-only
        os.makedirs(os.path.dirname(ADVICE_PATH), exist_ok=True)
        with open(ADVICE_PATH, "w") as file:
            file.write(advice)
    os.write(sys.stderr.fileno(), f"odradek: {message}\n".encode())


def start_build() -> None:
    """Start the build in a process that watches a pipe, which closes however the command exits."""
    read_end, write_end = os.pipe()
    if child := os.fork():
        os.waitpid(child, 0)
        os.set_inheritable(write_end, True)
    elif os.fork():  # the command would not reap a direct child
        os._exit(0)
    else:
        os.close(write_end)
        build(read_end)


def build(pipe: int) -> NoReturn:
    """Run `make compile` at the lowest priority in a new process group, which is terminated when the pipe closes."""
    os.setpgid(0, 0)
    import subprocess
    import threading

    from odradek._platform import lower_priority

    def stop_with_command() -> None:
        os.read(pipe, 1)
        os.killpg(0, signal.SIGTERM)

    threading.Thread(target=stop_with_command, daemon=True).start()
    lower_priority(niceness=19, time_slice_ns=100_000, oom_score=1000)
    with open(LOG_PATH, "a") as log:  # a build in another terminal may be writing to it
        subprocess.run(["make", "compile"], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    _compiled.activate.cache_clear()
    if _compiled.is_compiled():
        report("the build has finished; the next start will be compiled", "The build has finished. Restart the broker.")
    else:
        failure = "build failed or the sources changed meanwhile; the next start will try again"
        report(f"the {failure} (see {LOG_PATH})", f"The {failure}. See {os.path.abspath(LOG_PATH)}.")
    os._exit(0)


if __name__ == "__main__":
    if not _compiled.is_disabled() and not _compiled.is_compiled():
        from build_tools import find_missing_compiler_packages

        if missing := " and ".join(find_missing_compiler_packages()):
            report(
                f"running from source, which is slower; compiling needs the packages {missing}",
                f"Install the packages {missing}, and restart `make run`.",
            )
        else:
            report(
                "this start is slower; the next will be compiled, after a background build of a few minutes",
                "The modules are being compiled in the background. Restart the broker when that has finished.",
            )
            start_build()
        # Child processes exchange objects with the broker, so they must also run from source after the build.
        os.environ[_compiled.PURE_ENV_VAR] = "1"
        os.environ[_compiled.ADVICE_ENV_VAR] = os.path.abspath(ADVICE_PATH)
    os.execv(sys.argv[1], sys.argv[1:])
