"""Entry point of the `odradek` command line.

Commands are registered in `commands`. Each is a module with a `run(arguments)` function that returns the exit status.
Modules are imported on demand, so `odradek topics list` does not load the broker and `serve` does not load the tools.
Errors are reported as a single line on standard error.

Exit status:
    0: Success.
    1: The command failed, or `verify` found corruption, or a tool that replaces a Kafka script had a usage error.
    2: Unknown command; usage error in `serve`, `config` or `verify`; `verify` could not run; a tool needs an extra;
        or the platform is Windows. `status` returns 1 for warnings and 2 for errors.
    130: Interrupted by Ctrl-C.
    141: Broken pipe on standard output.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from contextlib import redirect_stderr, redirect_stdout

from odradek._extras import MissingExtra
from odradek._platform import UNSUPPORTED_REASON
from odradek._version import VERSION
from odradek.broker.tools.cli.commands import COMMANDS, COMPLETION_VARIABLE, find_command, format_help
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.imports import fast_import
from odradek.broker.tools.cli.terminal import protect_terminal


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line.

    Args:
        arguments: Arguments after the program name. None means `sys.argv[1:]`.

    Returns:
        The process exit status.
    """
    argv = list(sys.argv[1:] if arguments is None else arguments)
    _reopen_closed_streams()
    with redirect_stdout(protect_terminal(sys.stdout)), redirect_stderr(protect_terminal(sys.stderr)):
        return _run(argv)


def _run(argv: list[str]) -> int:
    try:
        status = _dispatch(argv)
        sys.stdout.flush()
        return status
    except CommandError as error:
        print(f"odradek: {error.message}", file=sys.stderr)
        return error.status
    except MissingExtra as error:
        print(f"odradek: {error}", file=sys.stderr)
        return 2
    except BrokenPipeError:
        _discard_stdout()
        return 128 + signal.SIGPIPE
    except OSError as error:  # e.g. stdout is on a full disk, or stdin is a directory
        _discard_stdout()
        print(f"odradek: {error.filename or 'standard input or output'}: {error.strerror or error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def _reopen_closed_streams() -> None:
    """Redirect standard streams that the parent process closed to the null device."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115 - open until exit


def _discard_stdout() -> None:
    """Redirect stdout to the null device so that the flush at interpreter exit cannot fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _dispatch(argv: list[str]) -> int:
    if COMPLETION_VARIABLE in os.environ:
        fast_import(COMMANDS["completion"].module).complete_line()
    if argv[:1] == ["help"] and find_command(argv[1:])[0]:
        argv = [*argv[1:], "--help"]
    name = argv[0] if argv else None
    if name in ("-h", "--help", "help"):
        sys.stdout.write(format_help())
        return 0
    if name == "--version":
        print(f"odradek {VERSION} ({fast_import('odradek._compiled').describe_build()})")
        return 0
    if name is None:
        sys.stderr.write(format_help())
        return 2
    command, arguments = find_command(argv)
    if command is None:
        from odradek.broker.tools.cli.suggestions import suggest

        hint = suggest("odradek", argv if name.startswith("-") else [name], COMMANDS)
        problem = "the command must come before" if name.startswith("-") else "unknown command"
        raise CommandError(f"{problem} {name.partition('=')[0][:40]!r}{hint} (see `odradek help`)", status=2)
    if UNSUPPORTED_REASON:
        raise CommandError(UNSUPPORTED_REASON, status=2)
    status: int = fast_import(command.module).run(arguments)
    return status
