"""Broker configs for authorization, TLS, SASL and delegation tokens."""

from __future__ import annotations

from odradek.config.definition import ConfigKey, ListOf, OneOf, PatternValidator, Range, Unsupported
from odradek.config.keys.helpers import (
    BOOLEAN,
    CLASS,
    DOUBLE,
    INT,
    LIST,
    LONG,
    NO_JAVA_CLASS,
    PASSWORD,
    PER_BROKER,
    SHORT,
    STRING,
    broker_key,
    ignored_key,
)

STANDARD_AUTHORIZER = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
_DEFAULT_PRINCIPAL_BUILDER = "org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder"

AUTHORIZER_KEYS = frozenset({"super.users", "allow.everyone.if.no.acl.found"})
"""In Kafka these belong to the authorizer plugin, so DescribeConfigs treats them as unknown keys."""

SASL_KEYS = frozenset(
    {
        "connection.failed.authentication.delay.ms",
        "connections.max.reauth.ms",
        "odradek.add.scram",
        "odradek.sasl.jaas.file",
        "sasl.enabled.mechanisms",
        "sasl.jaas.config",
        "sasl.oauthbearer.allow.unverified.audience",
        "sasl.oauthbearer.allow.unverified.issuer",
        "sasl.oauthbearer.clock.skew.seconds",
        "sasl.oauthbearer.expected.audience",
        "sasl.oauthbearer.expected.issuer",
        "sasl.oauthbearer.jwks.endpoint.refresh.ms",
        "sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms",
        "sasl.oauthbearer.jwks.endpoint.retry.backoff.ms",
        "sasl.oauthbearer.jwks.endpoint.url",
        "sasl.oauthbearer.sub.claim.name",
        "sasl.server.callback.handler.class",
        "sasl.server.max.receive.size",
    }
)
"""The keys that configure SASL listeners. They are read at startup, from the static config."""

KEYS: tuple[ConfigKey, ...] = (
    broker_key(
        "authorizer.class.name",
        STRING,
        "",
        Unsupported(NO_JAVA_CLASS.reason, ("", STANDARD_AUTHORIZER)),
        "Authorizer that enforces ACLs. If it is empty, every client may perform every operation, and the broker does "
        "not start with stored ACLs.",
    ),
    broker_key(
        "super.users",
        STRING,
        "",
        PatternValidator(
            r"\s*([^:;]+:[^;]*)?(;\s*([^:;]+:[^;]*)?)*", "principals such as User:admin, separated by semicolons"
        ),
        "Principals that may perform every operation, regardless of ACLs. As in Kafka, DescribeConfigs hides the "
        "value.",
    ),
    broker_key(
        "allow.everyone.if.no.acl.found",
        BOOLEAN,
        False,
        None,
        "Whether everyone may access a resource to which no ACL applies. By default, only super users may. As in "
        "Kafka, DescribeConfigs hides the value.",
    ),
    broker_key(
        "principal.builder.class",
        CLASS,
        _DEFAULT_PRINCIPAL_BUILDER,
        Unsupported(NO_JAVA_CLASS.reason, (_DEFAULT_PRINCIPAL_BUILDER,)),
        "Class that derives the principal from a client connection. Any other class than the default stops startup.",
        PER_BROKER,
    ),
    broker_key(
        "security.providers",
        STRING,
        None,
        NO_JAVA_CLASS,
        "Additional security provider classes. Setting it stops startup.",
    ),
    broker_key(
        "connections.max.reauth.ms",
        LONG,
        0,
        None,
        "Time after which a SASL client must re-authenticate. 0 disables re-authentication.",
    ),
    broker_key(
        "delegation.token.secret.key",
        PASSWORD,
        None,
        Unsupported("delegation tokens are not supported"),
        "Secret that enables and signs delegation tokens. Setting it stops startup.",
    ),
    broker_key(
        "ssl.allow.dn.changes", BOOLEAN, False, None, "Whether a certificate update can change the distinguished name."
    ),
    broker_key(
        "ssl.allow.san.changes",
        BOOLEAN,
        False,
        None,
        "Whether a certificate update can change the subject alternative names.",
    ),
    broker_key(
        "ssl.cipher.suites",
        LIST,
        (),
        ListOf(),
        "Enabled TLS cipher suites, by their IANA names. An empty list enables strong suites with forward secrecy.",
        PER_BROKER,
    ),
    broker_key(
        "ssl.client.auth",
        STRING,
        "none",
        OneOf(("required", "requested", "none")),
        "Whether a client certificate is required, optional (requested) or not used (none). On a SASL_SSL "
        "listener, it needs the listener prefix.",
        PER_BROKER,
    ),
    broker_key("ssl.enabled.protocols", LIST, ("TLSv1.2", "TLSv1.3"), ListOf(), "TLS versions accepted.", PER_BROKER),
    broker_key(
        "ssl.endpoint.identification.algorithm",
        STRING,
        "https",
        None,
        "Host name verification for outgoing connections, which a single broker does not make. Must be https or empty.",
        PER_BROKER,
    ),
    broker_key(
        "ssl.engine.factory.class",
        CLASS,
        None,
        None,
        "Java class that creates TLS engines. Only Kafka's own are supported.",
        PER_BROKER,
    ),
    broker_key("ssl.key.password", PASSWORD, None, None, "Password of the private key.", PER_BROKER),
    broker_key(
        "ssl.keymanager.algorithm",
        STRING,
        "SunX509",
        None,
        "Algorithm of the key manager. Only Java's standard ones are supported.",
        PER_BROKER,
    ),
    broker_key("ssl.keystore.certificate.chain", PASSWORD, None, None, "Certificate chain as PEM text.", PER_BROKER),
    broker_key("ssl.keystore.key", PASSWORD, None, None, "Private key as PEM text.", PER_BROKER),
    broker_key("ssl.keystore.location", STRING, None, None, "Path of the key store file.", PER_BROKER),
    broker_key("ssl.keystore.password", PASSWORD, None, None, "Password of the key store file.", PER_BROKER),
    broker_key("ssl.keystore.type", STRING, "JKS", None, "Format of the key store: PEM, PKCS12 or JKS.", PER_BROKER),
    broker_key(
        "ssl.principal.mapping.rules",
        STRING,
        "DEFAULT",
        None,
        "Rules that map a certificate's distinguished name to a principal name. Patterns use RE2 syntax.",
    ),
    broker_key(
        "ssl.protocol",
        STRING,
        "TLSv1.3",
        None,
        "Must be TLS, TLSv1.2 or TLSv1.3. Listeners use ssl.enabled.protocols instead.",
        PER_BROKER,
    ),
    broker_key("ssl.provider", STRING, None, None, "Java provider for TLS. Only the default is supported.", PER_BROKER),
    broker_key(
        "ssl.secure.random.implementation",
        STRING,
        None,
        None,
        "Java's source of random numbers. OpenSSL's replaces the standard ones; others are not supported.",
        PER_BROKER,
    ),
    broker_key(
        "ssl.trustmanager.algorithm",
        STRING,
        "PKIX",
        None,
        "Algorithm of the trust manager. Only Java's standard ones are supported.",
        PER_BROKER,
    ),
    broker_key("ssl.truststore.certificates", PASSWORD, None, None, "Trusted certificates as PEM text.", PER_BROKER),
    broker_key("ssl.truststore.location", STRING, None, None, "Path of the trust store file.", PER_BROKER),
    broker_key("ssl.truststore.password", PASSWORD, None, None, "Password of the trust store file.", PER_BROKER),
    broker_key(
        "ssl.truststore.type", STRING, "JKS", None, "Format of the trust store: PEM, PKCS12 or JKS.", PER_BROKER
    ),
    broker_key(
        "sasl.enabled.mechanisms",
        LIST,
        ("GSSAPI",),
        ListOf(),
        "SASL mechanisms offered to clients: PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER. GSSAPI is not "
        "supported, so a SASL listener needs this key.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.mechanism.inter.broker.protocol", STRING, "GSSAPI", None, "SASL mechanism between brokers.", PER_BROKER
    ),
    broker_key(
        "sasl.jaas.config",
        PASSWORD,
        None,
        None,
        "Login module and its options, in JAAS syntax. It needs the prefix `listener.name.<listener>.<mechanism>.`.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.server.callback.handler.class",
        CLASS,
        None,
        None,
        "Selects Kafka's JWT or unsecured validator for OAUTHBEARER. A custom class stops startup.",
    ),
    broker_key("sasl.login.callback.handler.class", CLASS, None, None, "SASL login callback handler class."),
    broker_key("sasl.login.class", CLASS, None, None, "Class that performs the login."),
    broker_key("sasl.server.max.receive.size", INT, 524_288, None, "Maximum size of a request before login."),
    broker_key(
        "sasl.oauthbearer.allow.unverified.audience",
        BOOLEAN,
        False,
        None,
        "Whether sasl.oauthbearer.expected.audience may be unset, in which case tokens with any audience are accepted.",
    ),
    broker_key(
        "sasl.oauthbearer.allow.unverified.issuer",
        BOOLEAN,
        False,
        None,
        "Whether sasl.oauthbearer.expected.issuer may be unset, in which case tokens with any issuer are accepted.",
    ),
    broker_key("sasl.oauthbearer.clock.skew.seconds", INT, 30, None, "Clock skew tolerated when validating tokens."),
    broker_key(
        "sasl.oauthbearer.expected.audience",
        LIST,
        (),
        ListOf(),
        "Accepted audiences. A token's aud claim must contain at least one of them.",
    ),
    broker_key("sasl.oauthbearer.expected.issuer", STRING, None, None, "Required value of a token's iss claim."),
    broker_key(
        "sasl.oauthbearer.jwks.endpoint.refresh.ms",
        LONG,
        3_600_000,
        None,
        "Interval between refreshes of the JSON Web Key Set (JWKS).",
    ),
    broker_key(
        "sasl.oauthbearer.jwks.endpoint.retry.backoff.ms",
        LONG,
        100,
        None,
        "Initial backoff before retrying a failed JWKS request.",
    ),
    broker_key(
        "sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms",
        LONG,
        10_000,
        None,
        "Maximum backoff before retrying a failed JWKS request.",
    ),
    broker_key(
        "sasl.oauthbearer.jwks.endpoint.url", STRING, None, None, "URL of the JWKS used to verify token signatures."
    ),
    broker_key(
        "sasl.oauthbearer.jwt.validator.class",
        CLASS,
        "org.apache.kafka.common.security.oauthbearer.DefaultJwtValidator",
        None,
        "Class that validates JSON Web Tokens.",
    ),
    broker_key("sasl.oauthbearer.sub.claim.name", STRING, "sub", None, "Claim that holds the user's name."),
    ignored_key("delegation.token.expiry.check.interval.ms", LONG, 3_600_000, Range(1)),
    ignored_key("delegation.token.expiry.time.ms", LONG, 86_400_000, Range(1)),
    ignored_key("delegation.token.max.lifetime.ms", LONG, 604_800_000, Range(1)),
    ignored_key("sasl.mechanism.controller.protocol", STRING, "GSSAPI"),
    ignored_key("sasl.client.callback.handler.class", CLASS, None),
    ignored_key("sasl.login.connect.timeout.ms", INT, None),
    ignored_key("sasl.login.read.timeout.ms", INT, None),
    ignored_key("sasl.login.refresh.buffer.seconds", SHORT, 300, None, PER_BROKER),
    ignored_key("sasl.login.refresh.min.period.seconds", SHORT, 60, None, PER_BROKER),
    ignored_key("sasl.login.refresh.window.factor", DOUBLE, 0.8, None, PER_BROKER),
    ignored_key("sasl.login.refresh.window.jitter", DOUBLE, 0.05, None, PER_BROKER),
    ignored_key("sasl.login.retry.backoff.ms", LONG, 100),
    ignored_key("sasl.login.retry.backoff.max.ms", LONG, 10_000),
    ignored_key("sasl.kerberos.kinit.cmd", STRING, "/usr/bin/kinit", None, PER_BROKER),
    ignored_key("sasl.kerberos.min.time.before.relogin", LONG, 60_000, None, PER_BROKER),
    ignored_key("sasl.kerberos.principal.to.local.rules", LIST, ("DEFAULT",), ListOf(), PER_BROKER),
    ignored_key("sasl.kerberos.service.name", STRING, None, None, PER_BROKER),
    ignored_key("sasl.kerberos.ticket.renew.jitter", DOUBLE, 0.05, None, PER_BROKER),
    ignored_key("sasl.kerberos.ticket.renew.window.factor", DOUBLE, 0.8, None, PER_BROKER),
    ignored_key("sasl.oauthbearer.assertion.algorithm", STRING, "RS256", OneOf(("ES256", "RS256"), ignore_case=True)),
    ignored_key("sasl.oauthbearer.assertion.claim.aud", STRING, None),
    ignored_key("sasl.oauthbearer.assertion.claim.exp.seconds", INT, 300, Range(0, 86_400)),
    ignored_key("sasl.oauthbearer.assertion.claim.iss", STRING, None),
    ignored_key("sasl.oauthbearer.assertion.claim.jti.include", BOOLEAN, False),
    ignored_key("sasl.oauthbearer.assertion.claim.nbf.seconds", INT, 60, Range(0, 3600)),
    ignored_key("sasl.oauthbearer.assertion.claim.sub", STRING, None),
    ignored_key("sasl.oauthbearer.assertion.file", STRING, None),
    ignored_key("sasl.oauthbearer.assertion.private.key.file", STRING, None),
    ignored_key("sasl.oauthbearer.assertion.private.key.passphrase", PASSWORD, None),
    ignored_key("sasl.oauthbearer.assertion.template.file", STRING, None),
    ignored_key("sasl.oauthbearer.client.credentials.client.id", STRING, None),
    ignored_key("sasl.oauthbearer.client.credentials.client.secret", PASSWORD, None),
    ignored_key(
        "sasl.oauthbearer.jwt.retriever.class",
        CLASS,
        "org.apache.kafka.common.security.oauthbearer.DefaultJwtRetriever",
    ),
    ignored_key("sasl.oauthbearer.scope", STRING, None),
    ignored_key("sasl.oauthbearer.scope.claim.name", STRING, "scope"),
    ignored_key("sasl.oauthbearer.token.endpoint.url", STRING, None),
)
