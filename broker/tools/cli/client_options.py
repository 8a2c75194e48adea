"""Connection options and error handling for commands that connect to a broker.

Example:
    parser = CommandParser("topics", "...")
    add_connection_options(parser)
    options = parser.parse_args(arguments)
    with open_client(options) as client:
        ...
"""

from __future__ import annotations

import os
import re
from argparse import ArgumentTypeError, Namespace
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager

from odradek.broker.client.client import ClusterClient, ControllerClient
from odradek.broker.client.cluster import BrokerNode, ClusterMetadata
from odradek.broker.client.config import URL_PROPERTY, ClientConfig, parse_client_config
from odradek.broker.client.errors import BrokerConnectionError, ClientError
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser, parse_key_values
from odradek.broker.tools.cli.output import print_warning
from odradek.broker.tools.cli.units import convert_units
from odradek.config.errors import InvalidConfig
from odradek.config.providers import resolve_variables
from odradek.config.sources import SourcedValue, find_jaas_file, read_properties

DEFAULT_BOOTSTRAP_SERVER = "127.0.0.1:9092"
DEFAULT_HTTP_PORT = 9404
# These variables do not start with KAFKA_, because `serve` would read them as broker configs.
BOOTSTRAP_VARIABLE = "ODRADEK_BOOTSTRAP_SERVER"
CONFIG_VARIABLE = "ODRADEK_COMMAND_CONFIG"
URL_VARIABLE = "ODRADEK_URL"
PROPERTY_VARIABLE_PREFIX = "ODRADEK_CLIENT_"
WAIT_VARIABLE = "ODRADEK_WAIT_FOR_BROKER"
"""If this environment variable is 1, commands retry their first connection instead of failing immediately."""
SECURITY_PREFIXES = ("security.", "ssl.", "sasl.")
CLIENT_SECURITY_KEYS = ("security.protocol", "sasl.mechanism", "sasl.oauthbearer.header.urlencode")
"""The security properties of Kafka's clients that are not also broker configs."""
RPK_SECURITY_KEYS = ("user", "pass", "tls.enabled")
LIBRDKAFKA_KEYS = {"sasl.mechanisms": "sasl.mechanism", "socket.timeout.ms": "request.timeout.ms"}
PLAIN_PROPERTY = re.compile(
    r"bootstrap\.servers|security\.protocol|sasl\.mechanisms?|acks|[\w.]+\.(location|url|id|type|ms|reset|level)"
)
"""The client properties in which a comment or quotes are a mistake. None of them is a password."""
MIN_KEY_SIMILARITY = 0.85
PROBE_TIMEOUT_S = 2.0
LOCAL_HOSTS = frozenset({"localhost", "127.0.0.1"})


class _AddressCheckingClient(ClusterClient):
    """Warns once if the advertised address of a single broker is unusable. Only our own client works without it."""

    _is_checked = False

    def fetch_metadata(
        self, topics: Iterable[str] | None = None, *, allow_auto_create: bool = False
    ) -> ClusterMetadata:
        cluster = super().fetch_metadata(topics, allow_auto_create=allow_auto_create)
        if not self._is_checked and len(cluster.brokers) == 1:
            self._check_address(next(iter(cluster.brokers.values())), cluster.cluster_id)
        self._is_checked = True
        return cluster

    def _check_address(self, broker: BrokerNode, cluster_id: str | None) -> None:
        used = self.connection()
        if used.port == broker.port and (used.host == broker.host or {used.host, broker.host} == LOCAL_HOSTS):
            return
        config = self.config._replace(connect_timeout_s=PROBE_TIMEOUT_S, request_timeout_s=PROBE_TIMEOUT_S)
        if problem := probe_advertised_address(broker, cluster_id, config):
            print_warning(
                f"the broker at {used.address} advertises {broker} ({problem}). Other Kafka clients on this machine "
                "or in this container will fail unless they reach the broker there; see advertised.listeners"
            )


def probe_advertised_address(broker: BrokerNode, cluster_id: str | None, config: ClientConfig) -> str | None:
    """Return why the cluster cannot be reached at a broker's advertised address, or None if it can."""
    from odradek.config.listeners import format_local_address

    try:
        with ClusterClient(format_local_address(broker.host, broker.port), config) as client:
            return None if client.fetch_metadata([]).cluster_id == cluster_id else "another cluster responds there"
    except ClientError as error:
        return error.message


def add_connection_options(
    parser: CommandParser,
    *config_aliases: str,
    bootstrap_aliases: tuple[str, ...] = (),
    property_aliases: tuple[str, ...] = (),
) -> None:
    """Add --bootstrap-server, --command-config, --command-property and --json to a command's options.

    Args:
        *config_aliases: Other names for --command-config that the equivalent Kafka tool accepts.
        bootstrap_aliases: Other names for --bootstrap-server, such as --broker-list.
        property_aliases: Other names for --command-property.
    """
    parser.add_argument(
        "--bootstrap-server",
        *bootstrap_aliases,
        "--brokers",
        "-b",
        dest="bootstrap_server",
        metavar="HOST:PORT",
        help=f"comma-separated brokers (default: ${BOOTSTRAP_VARIABLE} or {DEFAULT_BOOTSTRAP_SERVER})",
    )
    _add_config_option(parser, *config_aliases)
    add_property_option(parser, *property_aliases)
    parser.add_argument("--json", action="store_true", help="print output as JSON")


def _add_config_option(parser: CommandParser, *aliases: str) -> None:
    parser.add_argument(
        "--command-config",
        *aliases,
        dest="command_config",
        metavar="FILE",
        help=f"client properties file, e.g. with security.protocol, ssl.* and sasl.* (default: ${CONFIG_VARIABLE})",
    )


def add_controller_option(parser: CommandParser) -> None:
    """Add --bootstrap-controller to a command whose requests a controller listener accepts."""
    parser.add_argument("--bootstrap-controller", metavar="HOST:PORT", help="connect to a controller listener")


def add_property_option(parser: CommandParser, *aliases: str) -> None:
    """Add --command-property to a command's options."""
    names = ("--command-property", *aliases, "-X")
    parser.add_argument(*names, action="append", default=[], metavar="KEY=VALUE", help="client property (repeatable)")


@contextmanager
def open_client(
    options: Namespace,
    defaults: ClientConfig | None = None,
    properties: Mapping[str, str] | None = None,
    *,
    check_address: bool = True,
) -> Iterator[ClusterClient]:
    """Yield a client configured from the options, and close it afterwards.

    Args:
        options: Parsed options, including those from `add_connection_options`.
        defaults: Values for properties that are not set. None uses the client defaults.
        properties: The result of `load_command_properties`, if the caller already has it.
        check_address: Whether to warn about an advertised address that other clients cannot use.

    Raises:
        CommandError: The client configuration is unreadable or invalid, or the `with` block raised a ClientError.
    """
    if properties is None:
        properties = load_command_properties(options)
    try:
        config = _build_client_config(properties, defaults)
        controller = getattr(options, "bootstrap_controller", None)
        if controller and options.bootstrap_server:
            raise CommandError("Use only one of --bootstrap-server and --bootstrap-controller")
        broker_client_type = _AddressCheckingClient if check_address else ClusterClient
        client_type = ControllerClient if controller else broker_client_type
        with client_type(controller or _resolve_bootstrap_server(options, properties), config) as client:
            if os.environ.get(WAIT_VARIABLE) == "1":
                _wait_for_broker(client)
            yield client
    except ClientError as error:
        needs_file = "check security.protocol" in error.message and "security.protocol" not in properties
        raise CommandError(error.message + ("; see --command-config" if needs_file else "")) from error


def as_option_type(parse: Callable[[str], int]) -> Callable[[str], int]:
    """Adapt a parser of `admin.parsing` for use as the `type` of an option."""

    def convert(text: str) -> int:
        try:
            return parse(text)
        except ClientError as error:
            raise ArgumentTypeError(error.message) from None

    return convert


def add_http_options(parser: CommandParser) -> None:
    """Add the options of a command that uses only the broker's HTTP server, which `load_http_config` reads."""
    add_url_option(parser)
    _add_config_option(parser)
    add_property_option(parser)


def add_url_option(parser: CommandParser) -> None:
    """Add --url, which `resolve_url` reads."""
    parser.add_argument(
        "--url",
        help=f"the broker's HTTP server (default: ${URL_VARIABLE}, the client property {URL_PROPERTY}, or port "
        f"{DEFAULT_HTTP_PORT}, with https if the client properties enable TLS)",
    )


@contextmanager
def load_http_config(options: Namespace) -> Iterator[tuple[str, ClientConfig]]:
    """Yield the URL of the HTTP server and the settings for it. Raises like `open_client`."""
    try:
        properties = load_command_properties(options)
        config = _build_client_config(properties, None)
        yield resolve_url(options, properties, config, "127.0.0.1"), config
    except ClientError as error:
        raise CommandError(error.message) from error


def resolve_url(options: Namespace, properties: Mapping[str, str], config: ClientConfig, default_host: str) -> str:
    """Return the HTTP server's URL without a final slash. Raise ClientError if it is invalid or exposes the login."""
    from urllib.parse import urlsplit

    from odradek.config.listeners import format_local_address, is_loopback

    default = f"http{'s' if config.ssl_context else ''}://{format_local_address(default_host, DEFAULT_HTTP_PORT)}"
    url: str = options.url or os.environ.get(URL_VARIABLE) or properties.get(URL_PROPERTY) or default
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.port != 0 and "@" not in url
    except ValueError:
        is_valid = False
    if not is_valid or not parts.hostname:
        raise ClientError("the URL must have the form http[s]://HOST:PORT")
    if config.sasl is not None and parts.scheme == "http" and not is_loopback(parts.hostname):
        raise ClientError("a login to another host needs an https URL, because HTTP would expose the password")
    return url.rstrip("/")


def _build_client_config(properties: Mapping[str, str], defaults: ClientConfig | None) -> ClientConfig:
    for warning in _check_security_keys(properties) if properties else ():
        print_warning(warning)
    config = parse_client_config(properties, defaults)
    if "security.protocol" not in properties:
        return config
    from odradek.broker.client.security import with_security  # slow to import

    return with_security(config, properties, find_jaas_file(os.environ))


def _translate_librdkafka_keys(properties: Mapping[str, str], directory: str) -> dict[str, str]:
    """Replace the properties that kcat uses with those of Java, which take precedence.

    Args:
        directory: The directory of the properties file, for a CA file that is not in the working directory.
    """
    result = dict(properties)
    for key in LIBRDKAFKA_KEYS.keys() & result.keys():
        result.setdefault(LIBRDKAFKA_KEYS[key], result.pop(key))
    ca_file = result.get("ssl.ca.location", "probe")
    if ca_file not in ("", "probe") and not os.path.isdir(ca_file):  # otherwise, the system's authorities apply
        del result["ssl.ca.location"]
        if not result.keys() & {"ssl.truststore.location", "ssl.truststore.certificates"}:
            ca_file = ca_file if os.path.exists(ca_file) else os.path.join(directory, ca_file)
            result |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": ca_file}
    if "sasl.username" in result and "sasl.password" in result:
        from odradek.broker.security.jaas import PLAIN_LOGIN_MODULE, quote_option  # it also supplies SCRAM credentials

        user, password = (quote_option(result.pop(key)) for key in ("sasl.username", "sasl.password"))
        result.setdefault("sasl.jaas.config", f"{PLAIN_LOGIN_MODULE} required username={user} password={password};")
    return result


def _resolve_bootstrap_server(options: Namespace, properties: Mapping[str, str]) -> str:
    overrides = _collect_overrides(options)
    candidates = (options.bootstrap_server, overrides.get("brokers"), overrides.get("bootstrap.servers"))
    default = os.environ.get(BOOTSTRAP_VARIABLE) or properties.get("bootstrap.servers") or DEFAULT_BOOTSTRAP_SERVER
    return next((address for address in candidates if address is not None), default)


def _wait_for_broker(client: ClusterClient) -> None:
    """Connect to a bootstrap server, retrying for `default.api.timeout.ms`."""
    backoff, last_message = client.new_backoff(), ""
    while True:
        try:
            client.connection()
            return
        except BrokerConnectionError as error:
            if not backoff.can_retry():
                raise
            if error.message != last_message:
                print_warning(f"{error.message}; retrying")
            last_message = error.message
        backoff.sleep()


def load_command_properties(options: Namespace) -> dict[str, str]:
    """Return the client properties from the file, the environment and -X, in increasing order of precedence."""
    return load_client_properties(get_config_path(options), _collect_overrides(options))


def get_config_path(options: Namespace) -> str | None:
    """Return the path of the client properties file, if there is one."""
    return options.command_config or os.environ.get(CONFIG_VARIABLE) or None


def _collect_overrides(options: Namespace) -> dict[str, str]:
    from_environment = {
        name.removeprefix(PROPERTY_VARIABLE_PREFIX).lower().replace("_", "."): os.environ[name]
        for name in os.environ
        if name.startswith(PROPERTY_VARIABLE_PREFIX)
    }
    return from_environment | convert_units(parse_key_values("--command-property", options.command_property))


def load_client_properties(path: str | None, overrides: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return a command's client properties, with the variables of config providers replaced.

    Args:
        path: The --command-config file, if any.
        overrides: Properties from the command line, which take precedence.

    Raises:
        CommandError: The file cannot be read, or a variable cannot be resolved.
    """
    try:
        values = {} if path is None else dict(read_properties(path, is_checked=PLAIN_PROPERTY.fullmatch))
        if "KAFKA_BOOTSTRAP_SERVERS" in values:
            raise CommandError(f"{path} has environment variables, not client properties; use the .properties file")
        values |= {name: SourcedValue(text, "command line") for name, text in (overrides or {}).items()}
        resolved = resolve_variables(values, os.environ)
    except InvalidConfig as error:
        raise CommandError(error.message) from error
    properties = {name: value.text.strip() for name, value in resolved.items()}
    return _translate_librdkafka_keys(properties, os.path.dirname(path or ""))


def _check_security_keys(properties: Mapping[str, str]) -> Iterator[str]:
    """Yield warnings about security properties that have no effect.

    Other unknown keys are not reported, because they may be the lines of a secret with a missing line continuation.
    """
    from difflib import get_close_matches

    from odradek.config.keys import BROKER_KEYS

    known_keys = [*CLIENT_SECURITY_KEYS, *(key for key in BROKER_KEYS if key.startswith(SECURITY_PREFIXES))]
    has_security_keys = False
    for key in properties:
        matches = get_close_matches(key.lower().replace("_", "."), known_keys, 1, MIN_KEY_SIMILARITY)
        if matches or key in RPK_SECURITY_KEYS or key.lower().startswith(SECURITY_PREFIXES):
            has_security_keys = True
            if key in known_keys:
                continue
            # A line without a separator would put its secret into the key.
            if prefix := max(filter(key.startswith, known_keys), key=len, default=None):
                yield f"an unknown property that starts with {prefix!r} is ignored"
            elif not properties[key]:
                yield "an unknown security property without a value is ignored"
            else:
                yield f"unknown property {key[:80]!r} is ignored" + (f"; did you mean {matches[0]}?" if matches else "")
    if has_security_keys and "security.protocol" not in properties:
        yield "security.protocol is not set, so the connection uses neither TLS nor SASL"


def read_property_file(path: str | None, *, trim: bool = True) -> dict[str, str]:
    """Read a Java properties file as it is written. Client properties need `load_client_properties`.

    Args:
        path: The file to read, or None if the user did not specify one.
        trim: Whether to remove trailing whitespace from values. It matters in a separator, for example.

    Returns:
        The values by property name. Empty if `path` is None.

    Raises:
        CommandError: The file cannot be read or parsed.
    """
    if path is None:
        return {}
    try:
        return {name: value.text for name, value in read_properties(path, trim=trim).items()}
    except InvalidConfig as error:
        raise CommandError(error.message) from error
