"""The extras of pyproject.toml, and the error for a feature whose extra is not installed (ADR 38)."""

from __future__ import annotations

import sys

EXTRAS = {
    "cluster": ("asyncpg",),
    "schemas": ("avro", "fastavro", "google.protobuf", "google.type", "grpc_tools", "jsonschema", "referencing"),
    "security": ("OpenSSL", "cryptography", "jks", "jwt", "pyasn1"),
    "telemetry": ("google.protobuf", "opentelemetry.proto"),
    "tiered": ("obstore",),
}
"""The modules that the features of each extra import."""


class MissingExtra(ImportError):
    """A feature needs libraries that are not installed. The message is one line and ends with the install command."""


def require_extras(**features: str) -> None:
    """Check that extras are installed, without loading their libraries.

    Args:
        **features: For each extra, the feature that needs it, as in `security="TLS"`.

    Raises:
        MissingExtra: At least one is missing. The command in the message installs all that are missing.
    """
    missing = {extra: name for extra, name in features.items() if not all(map(_is_installed, EXTRAS[extra]))}
    if missing:
        raise MissingExtra(describe_missing_extras(**missing))


def describe_missing_extras(**features: str) -> str:
    """Return the message of MissingExtra. The arguments are those of `require_extras`."""
    import shlex

    # The command names this interpreter, so that the installer finds the installed Odradek and does not search an index
    # for it. uv creates environments without pip.
    python = shlex.quote(sys.executable)
    command = f"{python} -m pip install" if _is_installed("pip") else f"uv pip install --python {python}"
    names, extras = " and ".join(features.values()), ",".join(sorted(features))
    return f"the libraries for {names} are not installed; run: {command} 'odradek[{extras}]'"


def _is_installed(module: str) -> bool:
    from importlib.util import find_spec

    try:
        return find_spec(module) is not None
    except ModuleNotFoundError:  # its parent package is missing
        return False
    except OSError:  # out of file descriptors, for example, which the import will report if it persists
        return True
