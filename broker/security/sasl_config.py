"""Builds the SASL listeners from Kafka's config keys and JAAS files, and rejects settings that cannot be honoured."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from odradek._extras import require_extras
from odradek._files import read_text
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.security.credentials import (
    OAUTHBEARER,
    PLAIN,
    CredentialVerifier,
    ScramCredentials,
    TokenValidator,
)
from odradek.broker.security.jaas import (
    LOGIN_MODULES,
    OAUTHBEARER_LOGIN_MODULE,
    PLAIN_LOGIN_MODULE,
    SCRAM_LOGIN_MODULE,
    JaasEntry,
    JaasError,
    parse_jaas_config,
    parse_jaas_file,
)
from odradek.broker.security.sasl import SaslListener
from odradek.config.definition import HIDDEN
from odradek.config.errors import InvalidConfig
from odradek.config.resolver import ConfigResolver
from odradek.config.views import ListenerConfig

if TYPE_CHECKING:
    from odradek.broker.security.jwks import JwksCache

logger = logging.getLogger(__name__)

JAAS_FILE_KEY = "odradek.sasl.jaas.file"
SERVER_SECTION = "KafkaServer"

_KNOWN_OPTIONS = {
    PLAIN_LOGIN_MODULE: r"debug|username|password|serviceName|user_.+",
    SCRAM_LOGIN_MODULE: r"debug|username|password|serviceName|user_.+",
    OAUTHBEARER_LOGIN_MODULE: r"debug|clientId|clientSecret|scope|serviceName|extension_.+|unsecuredLogin.+"
    r"|unsecuredValidator(PrincipalClaimName|ScopeClaimName|RequiredScope|AllowableClockSkewMs)",
}
"""The options that are honoured, and those that Kafka ignores or uses only to log in to other brokers."""

_PACKAGE = "org.apache.kafka.common.security"
JWT_HANDLER = f"{_PACKAGE}.oauthbearer.OAuthBearerValidatorCallbackHandler"
UNSECURED_HANDLER = f"{_PACKAGE}.oauthbearer.internals.unsecured.OAuthBearerUnsecuredValidatorCallbackHandler"
_HANDLER_KEY = "sasl.server.callback.handler.class"
_JWKS_URL_KEY = "sasl.oauthbearer.jwks.endpoint.url"
_SERVER_HANDLERS = {
    PLAIN: (f"{_PACKAGE}.plain.internals.PlainServerCallbackHandler",),
    OAUTHBEARER: (JWT_HANDLER, JWT_HANDLER.replace("oauthbearer.", "oauthbearer.secured."), UNSECURED_HANDLER),
}
_STANDARD_CLASSES = {
    "sasl.login.class": (
        f"{_PACKAGE}.authenticator.DefaultLogin",
        f"{_PACKAGE}.oauthbearer.internals.OAuthBearerRefreshingLogin",
    ),
    "sasl.login.callback.handler.class": (
        f"{_PACKAGE}.oauthbearer.OAuthBearerLoginCallbackHandler",
        f"{_PACKAGE}.oauthbearer.secured.OAuthBearerLoginCallbackHandler",
        f"{_PACKAGE}.oauthbearer.internals.unsecured.OAuthBearerUnsecuredLoginCallbackHandler",
    ),
    "sasl.oauthbearer.jwt.validator.class": (
        f"{_PACKAGE}.oauthbearer.DefaultJwtValidator",
        f"{_PACKAGE}.oauthbearer.BrokerJwtValidator",
    ),
}


class SaslListeners(Mapping[str, SaslListener]):
    """The SASL listeners by name. The constructor reads the JAAS file and JWKS files.

    Args:
        listeners: All listeners. Those without SASL are skipped.
        run_in_executor: Runs PBKDF2.

    Raises:
        InvalidConfig: A setting is invalid or cannot be honoured.
    """

    def __init__(
        self,
        resolver: ConfigResolver,
        listeners: Iterable[ListenerConfig],
        *,
        get_scram_credentials: Callable[[], ScramCredentials],
        run_in_executor: RunInExecutor,
    ) -> None:
        self._resolver = resolver
        self._create_verifier = partial(
            CredentialVerifier, get_scram_credentials=get_scram_credentials, run_in_executor=run_in_executor
        )
        self._key_sets: dict[str, JwksCache] = {}  # by listener
        self._listeners: dict[str, SaslListener] = {}
        for listener in listeners:
            if listener.uses_sasl:
                try:
                    self._listeners[listener.name] = self._build_listener(listener.name)
                except InvalidConfig as error:
                    raise InvalidConfig(f"listener {listener.name}: {error.message}") from None

    def __getitem__(self, name: str) -> SaslListener:
        return self._listeners[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._listeners)

    def __len__(self) -> int:
        return len(self._listeners)

    def start(self, tasks: TaskOwner) -> None:
        """Start loading and refreshing the keys for OAUTHBEARER, in tasks that belong to `tasks`."""
        for keys in self._key_sets.values():
            tasks.spawn("jwks", keys.run())

    def count_jwks_refresh_failures(self) -> dict[str, int]:
        """Return the number of failed refreshes of each listener that has a key set."""
        return {listener: keys.failure_count for listener, keys in self._key_sets.items()}

    def get_inter_broker_credentials(self, listener: str) -> tuple[str, str, str]:
        """Return the mechanism, user name and password with which this broker logs in to other brokers.

        Args:
            listener: The name of the inter-broker listener, which uses SASL.

        Raises:
            InvalidConfig: The mechanism is not supported or not enabled, or the JAAS config has no valid credentials.
        """
        key = "sasl.mechanism.inter.broker.protocol"
        mechanism = self._resolver.get(key)
        enabled = self._resolver.get_for_listener("sasl.enabled.mechanisms", listener)
        if mechanism == OAUTHBEARER or mechanism not in enabled:
            raise InvalidConfig(
                f"{key}={mechanism} cannot be used: it must be PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512, and be in the "
                f"sasl.enabled.mechanisms of listener {listener}"
            )
        options = self._read_jaas_options(listener, mechanism)
        user, password = options.get("username"), options.get("password")
        source = f"the JAAS config for {mechanism} on the inter-broker listener {listener}"
        if not user or not password:
            raise InvalidConfig(f"{source} needs the options username and password")
        if mechanism == PLAIN and options.get(f"user_{user}") != password:
            raise InvalidConfig(f"the username and password in {source} match none of its user_ options")
        return mechanism, user, password

    def _build_listener(self, name: str) -> SaslListener:
        get = partial(self._resolver.get_for_listener, listener=name)
        mechanisms = tuple(dict.fromkeys(get("sasl.enabled.mechanisms")))
        _check_mechanisms(mechanisms)
        passwords: dict[str, str] = {}
        token_validator = None
        for mechanism in mechanisms:
            for key in self._resolver.static:
                if key.startswith(f"{mechanism.lower()}."):
                    raise InvalidConfig(f"{key} needs the prefix listener.name.{name.lower()}.")
            _check_classes(partial(get, mechanism=mechanism), mechanism)
            options = self._read_jaas_options(name, mechanism)
            users = {key.removeprefix("user_"): value for key, value in options.items() if key.startswith("user_")}
            if mechanism == PLAIN:
                passwords = users
            elif mechanism == OAUTHBEARER:
                token_validator = self._build_token_validator(name, options)
            elif users:
                logger.warning("ignoring user_ options, which only PLAIN has listener=%s mechanism=%s", name, mechanism)
        return SaslListener(
            name,
            self._create_verifier(mechanisms=mechanisms, plain_passwords=passwords, token_validator=token_validator),
            {mechanism: get("connections.max.reauth.ms", mechanism=mechanism) for mechanism in mechanisms},
            get("sasl.server.max.receive.size"),
            get("connection.failed.authentication.delay.ms"),
        )

    def _read_jaas_options(self, listener: str, mechanism: str) -> dict[str, str]:
        """Return the options of a mechanism's login module. Of several modules, the first takes precedence."""
        source = key = f"listener.name.{listener.lower()}.{mechanism.lower()}.sasl.jaas.config"
        static, login_module = self._resolver.static, LOGIN_MODULES[mechanism]
        if (value := static.get(key)) is not None:  # as in Kafka, the key has no effect without both prefixes
            try:
                entries = [parse_jaas_config(value.text)]
            except JaasError as error:
                raise InvalidConfig(f"{key} is invalid: {error}") from None
        else:
            sections, source = self._jaas_sections, "the JAAS file"
            entries = sections.get(f"{listener.lower()}.{SERVER_SECTION}", sections.get(SERVER_SECTION, []))
        options: dict[str, str] = {}
        for entry in reversed(entries):
            _check_entry(entry, source)
            if entry.login_module == login_module:
                options.update(entry.options)
        if mechanism == PLAIN and all(entry.login_module != login_module for entry in entries):
            raise InvalidConfig(f"PLAIN needs {login_module} in {key} or in a JAAS file's {SERVER_SECTION} section")
        return options

    @cached_property
    def _jaas_sections(self) -> dict[str, list[JaasEntry]]:
        path = self._resolver.get(JAAS_FILE_KEY)
        if not path:
            return {}
        try:
            sections = parse_jaas_file(read_text(path))
        except (OSError, JaasError) as error:
            raise InvalidConfig(f"cannot load the JAAS file {path}: {getattr(error, 'strerror', error)}") from None
        for name, entries in sections.items():
            values = (value for entry in entries for value in entry.options.values())
            if name.endswith(SERVER_SECTION) and any(re.search(r"\$\{.*\}", value) for value in values):
                raise InvalidConfig(f"the JAAS file {path} refers to a Java system property, which is not supported")
        return sections

    def _build_token_validator(self, listener: str, options: Mapping[str, str]) -> TokenValidator:
        require_extras(security=OAUTHBEARER)
        from odradek.broker.security.jwks import JwksCache, JwksError  # imported lazily: they load cryptography
        from odradek.broker.security.oauth import JwtValidator

        get = partial(self._resolver.get_for_listener, listener=listener, mechanism=OAUTHBEARER)
        url = get(_JWKS_URL_KEY)
        if get(_HANDLER_KEY) == UNSECURED_HANDLER:
            if url:
                raise InvalidConfig(f"{_JWKS_URL_KEY} is set, but {_HANDLER_KEY} accepts unsigned tokens")
            logger.warning("INSECURE: unsigned tokens let any client log in as any user listener=%s", listener)
            return _build_unsecured_validator(options)
        if not url:
            raise InvalidConfig(
                f"OAUTHBEARER needs {_JWKS_URL_KEY}; to accept unsigned tokens in development, set "
                f"listener.name.{listener.lower()}.oauthbearer.{_HANDLER_KEY}={UNSECURED_HANDLER}"
            )
        if not url.startswith(("file:", "http://", "https://")):
            raise InvalidConfig(f"{_JWKS_URL_KEY} must be a file, http or https URL")
        if any(name.startswith("unsecuredValidator") for name in options):
            raise InvalidConfig(f"the unsecuredValidator JAAS options cannot be used with {_JWKS_URL_KEY}")
        try:
            keys = JwksCache(
                url,
                listener=listener,
                refresh_ms=max(1, get("sasl.oauthbearer.jwks.endpoint.refresh.ms")),
                retry_backoff_ms=get("sasl.oauthbearer.jwks.endpoint.retry.backoff.ms"),
                retry_backoff_max_ms=get("sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms"),
            )
        except JwksError as error:
            raise InvalidConfig(f"cannot load {_JWKS_URL_KEY}: {error}") from None
        self._key_sets[listener] = keys
        return JwtValidator(
            keys,
            issuer=_get_expected_claim(get, "issuer", listener) or None,
            audiences=tuple(_get_expected_claim(get, "audience", listener) or ()),
            clock_skew_s=get("sasl.oauthbearer.clock.skew.seconds"),
            subject_claim=get("sasl.oauthbearer.sub.claim.name"),
        )


def _get_expected_claim(get: Callable[[str], Any], claim: str, listener: str) -> Any:
    """Return the expected "issuer" or "audience". As in Kafka 4.4, it may be empty only if that is allowed."""
    key, allow_key = f"sasl.oauthbearer.expected.{claim}", f"sasl.oauthbearer.allow.unverified.{claim}"
    if not (expected := get(key)):
        if not get(allow_key):
            raise InvalidConfig(f"{_JWKS_URL_KEY} needs {key}; to accept tokens with any {claim}, set {allow_key}=true")
        logger.warning("accepting tokens with any %s listener=%s", claim, listener)
    return expected


def _build_unsecured_validator(options: Mapping[str, str]) -> TokenValidator:
    from odradek.broker.security.oauth import UnsecuredJwtValidator

    clock_skew_ms = options.get("unsecuredValidatorAllowableClockSkewMs", "").strip() or "0"
    if not clock_skew_ms.isdecimal():
        raise InvalidConfig("the JAAS option unsecuredValidatorAllowableClockSkewMs must be a non-negative integer")
    return UnsecuredJwtValidator(
        subject_claim=options.get("unsecuredValidatorPrincipalClaimName", "").strip() or "sub",
        scope_claim=options.get("unsecuredValidatorScopeClaimName", "").strip() or "scope",
        required_scopes=options.get("unsecuredValidatorRequiredScope", "").split(),
        clock_skew_s=int(clock_skew_ms) / 1000,
    )


def _check_mechanisms(mechanisms: tuple[str, ...]) -> None:
    advice = f"set sasl.enabled.mechanisms to one or more of {', '.join(LOGIN_MODULES)}"
    if not mechanisms:
        raise InvalidConfig(f"no SASL mechanism is enabled; {advice}")
    if "GSSAPI" in mechanisms:
        raise InvalidConfig(f"GSSAPI (Kerberos), the default SASL mechanism, is not supported; {advice}")
    for mechanism in mechanisms:
        if mechanism not in LOGIN_MODULES:
            raise InvalidConfig(f"the SASL mechanism {mechanism} is not supported; {advice}")


def _check_classes(get: Callable[[str], Any], mechanism: str) -> None:
    for key, classes in {_HANDLER_KEY: _SERVER_HANDLERS.get(mechanism, ()), **_STANDARD_CLASSES}.items():
        if (name := get(key)) and name not in classes:
            raise InvalidConfig(f"{key}={name} is not supported for {mechanism}: Java classes cannot be loaded")


def _check_entry(entry: JaasEntry, source: str) -> None:
    known_options = _KNOWN_OPTIONS.get(entry.login_module)
    if known_options is None:
        name = entry.login_module if "." in entry.login_module else HIDDEN  # otherwise it may be a misplaced password
        raise InvalidConfig(f"the login module {name} in {source} is not supported")
    for name in entry.options:
        if not re.fullmatch(known_options, name):
            raise InvalidConfig(f"the option {name!r} of {entry.login_module} in {source} is not supported")
