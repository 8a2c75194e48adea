"""The credentials with which a broker connects to the others: those of its own inter-broker listener, as in Kafka.

Startup fails if the broker's own listener would reject them, because transactions could then never complete.
"""

from __future__ import annotations

import hmac
import logging
import ssl
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from odradek.broker.cluster.peers.client import PeerSecurity
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.security.credentials import ScramCredentials
from odradek.broker.security.errors import describe_error
from odradek.broker.security.sasl_client import password_login
from odradek.broker.security.sasl_config import SaslListeners
from odradek.broker.security.scram import SCRAM_MECHANISMS
from odradek.config.errors import InvalidConfig
from odradek.config.views import ListenerConfig

if TYPE_CHECKING:
    from odradek.broker.security.tls_listeners import TlsListener

logger = logging.getLogger(__name__)

HANDSHAKE_ROUNDS = 4


async def load_peer_security(
    listener: ListenerConfig,
    *,
    sasl: SaslListeners,
    tls: Mapping[str, TlsListener] | None,
    scram_credentials: ScramCredentials,
    run_in_executor: RunInExecutor,
) -> PeerSecurity:
    """Load and check the security settings for connections to other brokers.

    Args:
        listener: The inter-broker listener.
        sasl: This broker's SASL listeners.
        tls: Its TLS listeners, already loaded, or None if it has none.
        scram_credentials: The cluster's SCRAM credentials.
        run_in_executor: Reads the keystores and computes PBKDF2.

    Raises:
        InvalidConfig: A setting is not supported, or the listener would reject this broker's certificate or password.
    """
    login = get_tls_context = None
    if listener.uses_sasl:
        mechanism, user, password = sasl.get_inter_broker_credentials(listener.name)
        if mechanism in SCRAM_MECHANISMS:
            await run_in_executor(partial(_check_scram_password, mechanism, user, password, scram_credentials))
        login = password_login(mechanism, user, password)
    if listener.uses_tls:
        assert tls is not None
        get_tls_context = _ClientContextCache(listener, tls, run_in_executor).get
        await get_tls_context()
    return PeerSecurity(get_tls_context, login)


def _check_scram_password(name: str, user: str, password: str, credentials: ScramCredentials) -> None:
    mechanism = SCRAM_MECHANISMS[name]
    stored = credentials.get((user, mechanism.code))
    if stored is None:  # in a new cluster, it can only be created once a broker is running
        logger.warning(
            "transactions need a SCRAM credential for the inter-broker user user=%s mechanism=%s", user, name
        )
        return
    salted_password = mechanism.salt_password(password, stored.salt, stored.iterations)
    derived = mechanism.derive_credential(salted_password, stored.salt, stored.iterations)
    if not hmac.compare_digest(derived.stored_key, stored.stored_key):
        raise InvalidConfig(f"the inter-broker password in the JAAS config is not the {name} password of user {user}")


class _ClientContextCache:
    """A client context that follows the rotation of the listener's certificates."""

    def __init__(
        self, listener: ListenerConfig, tls: Mapping[str, TlsListener], run_in_executor: RunInExecutor
    ) -> None:
        self._listener = listener
        self._tls = tls
        self._run_in_executor = run_in_executor
        self._source: TlsListener | None = None
        self._context: ssl.SSLContext | None = None

    async def get(self) -> ssl.SSLContext:
        source = self._tls[self._listener.name]
        if source is not self._source or self._context is None:
            self._source = source
            try:
                self._context = await self._run_in_executor(partial(_create_context, self._listener, source))
            except InvalidConfig as error:
                if self._context is None:
                    raise
                logger.error("keeping the previous inter-broker certificates reason=%s", error)
        assert self._context is not None
        return self._context


def _create_context(listener: ListenerConfig, source: TlsListener) -> ssl.SSLContext:
    """Create a client context, and check it with an in-memory handshake against the listener's own context."""
    from odradek.broker.security.keystores import InvalidSslConfig
    from odradek.broker.security.tls import create_client_context

    try:
        context = create_client_context(source.config)
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = context.wrap_bio(to_client, to_server, server_hostname=listener.advertised_host)
        server = source.context.wrap_bio(to_server, to_client, server_side=True)
        for side in (client, server) * HANDSHAKE_ROUNDS:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except (OSError, InvalidSslConfig) as error:
        raise InvalidConfig(
            f"brokers cannot connect to the inter-broker listener {listener.name} at {listener.advertised_host} with "
            f"its own keystore and truststore: {describe_error(error) if isinstance(error, OSError) else error}"
        ) from None
    return context
