"""TLS and SASL settings from Java client properties, and the client's side of OAUTHBEARER.

A setting that selects Java code which has no equivalent here is an error, so a client never connects with less security
than was configured. Only secured connections import this module.
"""

from __future__ import annotations

import json
import urllib.request
from base64 import b64encode
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path  # noqa: TID251 - SASL is not simulated
from typing import Any
from urllib.parse import quote_plus, urlencode, urlsplit

from odradek._files import read_text
from odradek.broker.client.config import ClientConfig
from odradek.broker.client.errors import AuthenticationError, ClientError
from odradek.broker.security import jaas
from odradek.broker.security.errors import describe_error
from odradek.broker.security.http_client import HttpClient, HttpClientError
from odradek.broker.security.jaas import LOGIN_MODULES
from odradek.broker.security.keystores import InvalidSslConfig, load_keystore, load_truststore
from odradek.broker.security.sasl_client import SaslExchange, SaslLogin, password_login
from odradek.broker.security.tls import TlsContext, create_client_context

SECURITY_PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
OAUTH_PACKAGE = "org.apache.kafka.common.security.oauthbearer"
JAVA_SETTINGS = {
    "sasl.client.callback.handler.class": (),
    "sasl.login.class": (),
    "sasl.login.callback.handler.class": (
        f"{OAUTH_PACKAGE}.OAuthBearerLoginCallbackHandler",
        f"{OAUTH_PACKAGE}.secured.OAuthBearerLoginCallbackHandler",
    ),
    "sasl.oauthbearer.jwt.retriever.class": tuple(
        f"{OAUTH_PACKAGE}.{kind}JwtRetriever" for kind in ("Default", "File", "ClientCredentials")
    ),
    "sasl.oauthbearer.assertion.file": (),
    "sasl.oauthbearer.assertion.private.key.file": (),
}
"""Settings that select Java code, and the values that select what this module does anyway."""
TOKEN_ENDPOINT_KEY = "sasl.oauthbearer.token.endpoint.url"
EXTENSION_PREFIX = "extension_"
MAX_TOKEN_BYTES = 1 << 20


def with_security(config: ClientConfig, properties: Mapping[str, str], jaas_file: str | None = None) -> ClientConfig:
    """Return a configuration with the TLS and SASL settings of Java client properties. Reads the keystores.

    Args:
        jaas_file: A file whose KafkaClient section applies if sasl.jaas.config is not set.

    Raises:
        ClientError: A security setting is invalid or not supported.
    """
    properties = {name: value.strip() for name, value in properties.items()}
    protocol = properties.get("security.protocol", "PLAINTEXT").upper()
    if protocol not in SECURITY_PROTOCOLS:
        raise ClientError(f"Invalid security.protocol {protocol[:80]!r}: expected {', '.join(SECURITY_PROTOCOLS)}")
    return config._replace(
        ssl_context=_create_context(properties) if protocol.endswith("SSL") else None,
        sasl=_parse_login(properties, jaas_file, config.request_timeout_s) if protocol.startswith("SASL") else None,
    )


def inline_key_stores(properties: Mapping[str, str]) -> dict[str, str]:
    """Return client properties with the keystore and truststore as PEM text, for use on another machine.

    Raises:
        ClientError: A store cannot be loaded, or the keystore has several keys.
    """
    properties = {name: value.strip() for name, value in properties.items()}
    replaced = ("ssl.keystore.", "ssl.truststore.", "ssl.key.password")
    inlined = {name: value for name, value in properties.items() if not name.startswith(replaced)}
    try:
        keys, trusted = load_keystore(properties), load_truststore(properties)
    except InvalidSslConfig as error:
        raise ClientError(str(error)) from error
    if not keys and not trusted:
        return inlined
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    def encode(certificates: list[Any]) -> str:
        return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in certificates)

    if len(keys) > 1:
        raise ClientError(f"The keystore must contain one private key, not {len(keys)}")
    if keys:
        inlined |= {
            "ssl.keystore.type": "PEM",
            "ssl.keystore.key": keys[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
            "ssl.keystore.certificate.chain": encode(keys[0].chain),
        }
    if trusted:
        inlined |= {"ssl.truststore.type": "PEM", "ssl.truststore.certificates": encode(trusted)}
    return inlined


def _create_context(settings: Mapping[str, str]) -> TlsContext:
    try:
        return create_client_context(settings)
    except InvalidSslConfig as error:
        raise ClientError(str(error)) from error


def _load_jaas_entry(text: str | None, path: str | None) -> jaas.JaasEntry:
    try:
        if text:
            return jaas.parse_jaas_config(text)
        if path and (entries := jaas.parse_jaas_file(read_text(path)).get("KafkaClient")):
            return entries[0]
    except jaas.JaasError as error:
        raise ClientError(f"Invalid {'sasl.jaas.config' if text else path}: {error}") from error
    except OSError as error:
        raise ClientError(f"Cannot read the JAAS file {path}: {describe_error(error)}") from error
    raise ClientError("SASL needs sasl.jaas.config" + (f", or a KafkaClient section in {path}" if path else ""))


def _parse_login(properties: Mapping[str, str], jaas_file: str | None, timeout_s: float) -> SaslLogin:
    mechanism = properties.get("sasl.mechanism", "GSSAPI")
    if mechanism not in LOGIN_MODULES:
        raise ClientError(f"sasl.mechanism={mechanism[:80]} is not supported; use one of {', '.join(LOGIN_MODULES)}")
    for key, supported in JAVA_SETTINGS.items():
        if properties.get(key) and properties[key] not in supported:
            raise ClientError(f"{key}={properties[key]} is not supported")
    login_module, options = _load_jaas_entry(properties.get("sasl.jaas.config"), jaas_file)
    if mechanism == "OAUTHBEARER" and login_module == LOGIN_MODULES[mechanism]:
        get_token = _parse_token_source(properties, options, timeout_s)
        return SaslLogin(mechanism, partial(_oauthbearer, get_token, options), lambda: f"Bearer {get_token()}")
    # As in Java, the PLAIN and SCRAM modules are interchangeable: both only supply a name and a password.
    if mechanism == "OAUTHBEARER" or login_module not in (jaas.PLAIN_LOGIN_MODULE, jaas.SCRAM_LOGIN_MODULE):
        raise ClientError(f"sasl.mechanism={mechanism} needs {LOGIN_MODULES[mechanism]} in sasl.jaas.config")
    if options.get("tokenauth", "").lower() == "true":
        raise ClientError("Delegation tokens (tokenauth in sasl.jaas.config) are not supported")
    if not options.get("username") or not options.get("password"):
        raise ClientError("sasl.jaas.config needs the options username and password")
    return password_login(mechanism, options["username"], options["password"])


def _oauthbearer(get_token: Callable[[], str], options: Mapping[str, str]) -> SaslExchange:
    extensions = "".join(
        f"{name.removeprefix(EXTENSION_PREFIX)}={value}\1"
        for name, value in options.items()
        if name.startswith(EXTENSION_PREFIX)
    )
    error_report = yield f"n,,\1auth=Bearer {get_token()}\1{extensions}\1".encode()
    if error_report:
        yield b"\1"  # acknowledges the report, after which the broker fails the login (RFC 7628)
        raise AuthenticationError("The broker rejected the OAUTHBEARER token")


# --- access tokens


def _parse_token_source(
    properties: Mapping[str, str], options: Mapping[str, str], timeout_s: float
) -> Callable[[], str]:
    """Return a function that obtains a current token. Every login calls it, so that expired tokens are replaced."""
    url = properties.get(TOKEN_ENDPOINT_KEY, "")
    if url.startswith("file:"):
        return partial(_read_token, Path(urllib.request.url2pathname(urlsplit(url).path)))
    if not url.startswith(("http://", "https://")):
        raise ClientError(f"sasl.mechanism=OAUTHBEARER needs a file:, http: or https: URL in {TOKEN_ENDPOINT_KEY}")
    prefix = "sasl.oauthbearer.client.credentials.client"
    client_id = properties.get(f"{prefix}.id") or options.get("clientId")
    secret = properties.get(f"{prefix}.secret") or options.get("clientSecret")
    if not client_id or not secret:
        raise ClientError(f"{TOKEN_ENDPOINT_KEY} needs {prefix}.id and {prefix}.secret")
    if properties.get("sasl.oauthbearer.header.urlencode", "").lower() == "true":
        client_id, secret = quote_plus(client_id), quote_plus(secret)
    headers = {
        "Authorization": f"Basic {b64encode(f'{client_id}:{secret}'.encode()).decode()}",
        "Accept": "application/json",
    }
    scope = properties.get("sasl.oauthbearer.scope") or options.get("scope")
    form = urlencode({"grant_type": "client_credentials", **({"scope": scope} if scope else {})}).encode()
    # As in Java, the endpoint's ssl.* settings are JAAS options, not the client properties of the same names.
    client = HttpClient(timeout_s=timeout_s, max_response_bytes=MAX_TOKEN_BYTES, ssl_context=_create_context(options))
    return lambda: _request_token(client, url, headers, form)


def _read_token(path: Path) -> str:
    try:
        return read_text(path).strip()
    except OSError as error:
        raise AuthenticationError(f"Cannot read the token file {path}: {describe_error(error)}") from error


def _request_token(client: HttpClient, url: str, headers: Mapping[str, str], form: bytes) -> str:
    """Obtain a token with the OAuth client credentials grant."""
    try:
        response = client.send("POST", url, headers=headers, body=form)
        if response.status // 100 == 2:
            return str(json.loads(response.body)["access_token"])
        reason = f"HTTP status {response.status}"
    except HttpClientError as error:
        reason = str(error)
    except (ValueError, LookupError, TypeError):
        reason = "the response has no access_token"
    raise AuthenticationError(f"Cannot obtain a token from {TOKEN_ENDPOINT_KEY}: {reason}")
