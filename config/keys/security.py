"""Broker configs for authorization, TLS, SASL and delegation tokens.

The keys for Kerberos and delegation tokens are accepted for compatibility, and their descriptions say what they do in
Kafka.
"""

from __future__ import annotations

from odradek.config.definition import ConfigKey, ListOf, OneOf, PatternValidator, Range, Unsupported
from odradek.config.keys.helpers import (
    BOOLEAN,
    CLASS,
    DOUBLE,
    HIGH,
    INT,
    LIST,
    LONG,
    LOW,
    MEDIUM,
    NO_JAVA_CLASS,
    PASSWORD,
    PER_BROKER,
    SHORT,
    STRING,
    broker_key,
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
        LOW,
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
        MEDIUM,
        "Principals that may perform every operation, regardless of ACLs. As in Kafka, DescribeConfigs hides the "
        "value.",
    ),
    broker_key(
        "allow.everyone.if.no.acl.found",
        BOOLEAN,
        False,
        None,
        MEDIUM,
        "Whether everyone may access a resource to which no ACL applies. By default, only super users may. As in "
        "Kafka, DescribeConfigs hides the value.",
    ),
    broker_key(
        "principal.builder.class",
        CLASS,
        _DEFAULT_PRINCIPAL_BUILDER,
        Unsupported(NO_JAVA_CLASS.reason, (_DEFAULT_PRINCIPAL_BUILDER,)),
        MEDIUM,
        "Class that derives the principal from a client connection. Any other class than the default stops startup.",
        PER_BROKER,
    ),
    broker_key(
        "security.providers",
        STRING,
        None,
        NO_JAVA_CLASS,
        LOW,
        "Additional security provider classes. Setting it stops startup.",
    ),
    broker_key(
        "connections.max.reauth.ms",
        LONG,
        0,
        None,
        MEDIUM,
        "Time after which a SASL client must re-authenticate. 0 disables re-authentication.",
    ),
    broker_key(
        "delegation.token.expiry.check.interval.ms",
        LONG,
        3_600_000,
        Range(1),
        LOW,
        "Interval between checks for expired delegation tokens.",
    ),
    broker_key(
        "delegation.token.expiry.time.ms",
        LONG,
        86_400_000,
        Range(1),
        MEDIUM,
        "Time until a delegation token expires unless it is renewed.",
    ),
    broker_key(
        "delegation.token.max.lifetime.ms",
        LONG,
        604_800_000,
        Range(1),
        MEDIUM,
        "Maximum lifetime of a delegation token, including renewals.",
    ),
    broker_key(
        "delegation.token.secret.key",
        PASSWORD,
        None,
        Unsupported("delegation tokens are not supported"),
        MEDIUM,
        "Secret that enables and signs delegation tokens. Setting it stops startup.",
    ),
    broker_key(
        "ssl.allow.dn.changes",
        BOOLEAN,
        False,
        None,
        LOW,
        "Whether a certificate update can change the distinguished name.",
    ),
    broker_key(
        "ssl.allow.san.changes",
        BOOLEAN,
        False,
        None,
        LOW,
        "Whether a certificate update can change the subject alternative names.",
    ),
    broker_key(
        "ssl.cipher.suites",
        LIST,
        (),
        ListOf(),
        MEDIUM,
        "Enabled TLS cipher suites, by their IANA names. An empty list enables strong suites with forward secrecy.",
        PER_BROKER,
    ),
    broker_key(
        "ssl.client.auth",
        STRING,
        "none",
        OneOf(("required", "requested", "none")),
        MEDIUM,
        "Whether a client certificate is required, optional (requested) or not used (none). On a SASL_SSL "
        "listener, it needs the listener prefix.",
        PER_BROKER,
    ),
    broker_key(
        "ssl.enabled.protocols", LIST, ("TLSv1.2", "TLSv1.3"), ListOf(), MEDIUM, "TLS versions accepted.", PER_BROKER
    ),
    broker_key(
        "ssl.endpoint.identification.algorithm",
        STRING,
        "https",
        None,
        LOW,
        "Host name verification for outgoing connections, which a single broker does not make. Must be https or empty.",
        PER_BROKER,
    ),
    broker_key(
        "ssl.engine.factory.class",
        CLASS,
        None,
        None,
        LOW,
        "Java class that creates TLS engines. Only Kafka's own are supported.",
        PER_BROKER,
    ),
    broker_key("ssl.key.password", PASSWORD, None, None, MEDIUM, "Password of the private key.", PER_BROKER),
    broker_key(
        "ssl.keymanager.algorithm",
        STRING,
        "SunX509",
        None,
        MEDIUM,
        "Algorithm of the key manager. Only Java's standard ones are supported.",
        PER_BROKER,
    ),
    broker_key(
        "ssl.keystore.certificate.chain", PASSWORD, None, None, MEDIUM, "Certificate chain as PEM text.", PER_BROKER
    ),
    broker_key("ssl.keystore.key", PASSWORD, None, None, MEDIUM, "Private key as PEM text.", PER_BROKER),
    broker_key("ssl.keystore.location", STRING, None, None, MEDIUM, "Path of the key store file.", PER_BROKER),
    broker_key("ssl.keystore.password", PASSWORD, None, None, MEDIUM, "Password of the key store file.", PER_BROKER),
    broker_key(
        "ssl.keystore.type", STRING, "JKS", None, MEDIUM, "Format of the key store: PEM, PKCS12 or JKS.", PER_BROKER
    ),
    broker_key(
        "ssl.principal.mapping.rules",
        STRING,
        "DEFAULT",
        None,
        LOW,
        "Rules that map a certificate's distinguished name to a principal name. Patterns use RE2 syntax.",
    ),
    broker_key(
        "ssl.protocol",
        STRING,
        "TLSv1.3",
        None,
        MEDIUM,
        "Must be TLS, TLSv1.2 or TLSv1.3. Listeners use ssl.enabled.protocols instead.",
        PER_BROKER,
    ),
    broker_key(
        "ssl.provider", STRING, None, None, MEDIUM, "Java provider for TLS. Only the default is supported.", PER_BROKER
    ),
    broker_key(
        "ssl.secure.random.implementation",
        STRING,
        None,
        None,
        LOW,
        "Java's source of random numbers. OpenSSL's replaces the standard ones; others are not supported.",
        PER_BROKER,
    ),
    broker_key(
        "ssl.trustmanager.algorithm",
        STRING,
        "PKIX",
        None,
        MEDIUM,
        "Algorithm of the trust manager. Only Java's standard ones are supported.",
        PER_BROKER,
    ),
    broker_key(
        "ssl.truststore.certificates", PASSWORD, None, None, MEDIUM, "Trusted certificates as PEM text.", PER_BROKER
    ),
    broker_key("ssl.truststore.location", STRING, None, None, MEDIUM, "Path of the trust store file.", PER_BROKER),
    broker_key(
        "ssl.truststore.password", PASSWORD, None, None, MEDIUM, "Password of the trust store file.", PER_BROKER
    ),
    broker_key(
        "ssl.truststore.type", STRING, "JKS", None, MEDIUM, "Format of the trust store: PEM, PKCS12 or JKS.", PER_BROKER
    ),
    broker_key(
        "sasl.enabled.mechanisms",
        LIST,
        ("GSSAPI",),
        ListOf(),
        MEDIUM,
        "SASL mechanisms offered to clients: PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER. GSSAPI is not "
        "supported, so a SASL listener needs this key.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.mechanism.inter.broker.protocol",
        STRING,
        "GSSAPI",
        None,
        MEDIUM,
        "SASL mechanism between brokers.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.mechanism.controller.protocol",
        STRING,
        "GSSAPI",
        None,
        HIGH,
        "SASL mechanism for connections to controllers.",
    ),
    broker_key(
        "sasl.jaas.config",
        PASSWORD,
        None,
        None,
        MEDIUM,
        "Login module and its options, in JAAS syntax. It needs the prefix `listener.name.<listener>.<mechanism>.`.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.client.callback.handler.class",
        CLASS,
        None,
        None,
        MEDIUM,
        "SASL client callback handler class.",
    ),
    broker_key(
        "sasl.server.callback.handler.class",
        CLASS,
        None,
        None,
        MEDIUM,
        "Selects Kafka's JWT or unsecured validator for OAUTHBEARER. A custom class stops startup.",
    ),
    broker_key("sasl.login.callback.handler.class", CLASS, None, None, MEDIUM, "SASL login callback handler class."),
    broker_key("sasl.login.class", CLASS, None, None, MEDIUM, "Class that performs the login."),
    broker_key(
        "sasl.login.connect.timeout.ms", INT, None, None, LOW, "Timeout for connecting to the identity provider."
    ),
    broker_key(
        "sasl.login.read.timeout.ms", INT, None, None, LOW, "Timeout for reading a response from the identity provider."
    ),
    broker_key(
        "sasl.login.refresh.buffer.seconds",
        SHORT,
        300,
        None,
        MEDIUM,
        "Minimum remaining lifetime that a credential should have when it is refreshed.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.login.refresh.min.period.seconds",
        SHORT,
        60,
        None,
        MEDIUM,
        "Minimum time between credential refreshes.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.login.refresh.window.factor",
        DOUBLE,
        0.8,
        None,
        MEDIUM,
        "Fraction of a credential's lifetime after which it is refreshed.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.login.refresh.window.jitter",
        DOUBLE,
        0.05,
        None,
        MEDIUM,
        "Maximum random jitter added to sasl.login.refresh.window.factor.",
        PER_BROKER,
    ),
    broker_key("sasl.login.retry.backoff.ms", LONG, 100, None, LOW, "Initial backoff before retrying a failed login."),
    broker_key(
        "sasl.login.retry.backoff.max.ms", LONG, 10_000, None, LOW, "Maximum backoff before retrying a failed login."
    ),
    broker_key("sasl.server.max.receive.size", INT, 524_288, None, MEDIUM, "Maximum size of a request before login."),
    broker_key(
        "sasl.kerberos.kinit.cmd", STRING, "/usr/bin/kinit", None, MEDIUM, "Path of the kinit command.", PER_BROKER
    ),
    broker_key(
        "sasl.kerberos.min.time.before.relogin",
        LONG,
        60_000,
        None,
        MEDIUM,
        "Minimum time between Kerberos login attempts.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.kerberos.principal.to.local.rules",
        LIST,
        ("DEFAULT",),
        ListOf(),
        MEDIUM,
        "Rules that turn Kerberos principals into user names.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.kerberos.service.name", STRING, None, None, MEDIUM, "Kerberos service name of the brokers.", PER_BROKER
    ),
    broker_key(
        "sasl.kerberos.ticket.renew.jitter",
        DOUBLE,
        0.05,
        None,
        MEDIUM,
        "Random jitter added to the Kerberos ticket renewal time.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.kerberos.ticket.renew.window.factor",
        DOUBLE,
        0.8,
        None,
        MEDIUM,
        "Fraction of a Kerberos ticket's lifetime after which it is renewed.",
        PER_BROKER,
    ),
    broker_key(
        "sasl.oauthbearer.allow.unverified.audience",
        BOOLEAN,
        False,
        None,
        MEDIUM,
        "Whether sasl.oauthbearer.expected.audience may be unset, in which case tokens with any audience are accepted.",
    ),
    broker_key(
        "sasl.oauthbearer.allow.unverified.issuer",
        BOOLEAN,
        False,
        None,
        MEDIUM,
        "Whether sasl.oauthbearer.expected.issuer may be unset, in which case tokens with any issuer are accepted.",
    ),
    broker_key(
        "sasl.oauthbearer.assertion.algorithm",
        STRING,
        "RS256",
        OneOf(("ES256", "RS256"), ignore_case=True),
        MEDIUM,
        "Signature algorithm of client assertions.",
    ),
    broker_key(
        "sasl.oauthbearer.assertion.claim.aud", STRING, None, None, MEDIUM, "Audience claim of client assertions."
    ),
    broker_key(
        "sasl.oauthbearer.assertion.claim.exp.seconds",
        INT,
        300,
        Range(0, 86_400),
        LOW,
        "Lifetime of a client assertion.",
    ),
    broker_key(
        "sasl.oauthbearer.assertion.claim.iss", STRING, None, None, MEDIUM, "Issuer claim of client assertions."
    ),
    broker_key(
        "sasl.oauthbearer.assertion.claim.jti.include",
        BOOLEAN,
        False,
        None,
        MEDIUM,
        "Whether client assertions carry a unique id.",
    ),
    broker_key(
        "sasl.oauthbearer.assertion.claim.nbf.seconds",
        INT,
        60,
        Range(0, 3600),
        LOW,
        "Number of seconds by which a client assertion's not-before claim is backdated.",
    ),
    broker_key(
        "sasl.oauthbearer.assertion.claim.sub", STRING, None, None, MEDIUM, "Subject claim of client assertions."
    ),
    broker_key(
        "sasl.oauthbearer.assertion.file",
        STRING,
        None,
        None,
        MEDIUM,
        "Path of a file that contains a pre-generated client assertion.",
    ),
    broker_key(
        "sasl.oauthbearer.assertion.private.key.file",
        STRING,
        None,
        None,
        MEDIUM,
        "Path of a file that contains the key that signs client assertions.",
    ),
    broker_key(
        "sasl.oauthbearer.assertion.private.key.passphrase",
        PASSWORD,
        None,
        None,
        MEDIUM,
        "Password of the key that signs client assertions.",
    ),
    broker_key(
        "sasl.oauthbearer.assertion.template.file",
        STRING,
        None,
        None,
        MEDIUM,
        "Path of a file that contains a template for client assertions.",
    ),
    broker_key(
        "sasl.oauthbearer.client.credentials.client.id",
        STRING,
        None,
        None,
        MEDIUM,
        "Client id of the client credentials grant.",
    ),
    broker_key(
        "sasl.oauthbearer.client.credentials.client.secret",
        PASSWORD,
        None,
        None,
        MEDIUM,
        "Client secret of the client credentials grant.",
    ),
    broker_key(
        "sasl.oauthbearer.clock.skew.seconds", INT, 30, None, LOW, "Clock skew tolerated when validating tokens."
    ),
    broker_key(
        "sasl.oauthbearer.expected.audience",
        LIST,
        (),
        ListOf(),
        LOW,
        "Accepted audiences. A token's aud claim must contain at least one of them.",
    ),
    broker_key("sasl.oauthbearer.expected.issuer", STRING, None, None, LOW, "Required value of a token's iss claim."),
    broker_key(
        "sasl.oauthbearer.jwks.endpoint.refresh.ms",
        LONG,
        3_600_000,
        None,
        LOW,
        "Interval between refreshes of the JSON Web Key Set (JWKS).",
    ),
    broker_key(
        "sasl.oauthbearer.jwks.endpoint.retry.backoff.ms",
        LONG,
        100,
        None,
        LOW,
        "Initial backoff before retrying a failed JWKS request.",
    ),
    broker_key(
        "sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms",
        LONG,
        10_000,
        None,
        LOW,
        "Maximum backoff before retrying a failed JWKS request.",
    ),
    broker_key(
        "sasl.oauthbearer.jwks.endpoint.url",
        STRING,
        None,
        None,
        MEDIUM,
        "URL of the JWKS used to verify token signatures.",
    ),
    broker_key(
        "sasl.oauthbearer.jwt.retriever.class",
        CLASS,
        "org.apache.kafka.common.security.oauthbearer.DefaultJwtRetriever",
        None,
        MEDIUM,
        "Class that retrieves JSON Web Tokens.",
    ),
    broker_key(
        "sasl.oauthbearer.jwt.validator.class",
        CLASS,
        "org.apache.kafka.common.security.oauthbearer.DefaultJwtValidator",
        None,
        MEDIUM,
        "Class that validates JSON Web Tokens.",
    ),
    broker_key("sasl.oauthbearer.scope", STRING, None, None, MEDIUM, "OAuth scope to include in token requests."),
    broker_key("sasl.oauthbearer.scope.claim.name", STRING, "scope", None, LOW, "Claim that holds the scope."),
    broker_key("sasl.oauthbearer.sub.claim.name", STRING, "sub", None, LOW, "Claim that holds the user's name."),
    broker_key(
        "sasl.oauthbearer.token.endpoint.url",
        STRING,
        None,
        None,
        MEDIUM,
        "URL of the identity provider's token endpoint.",
    ),
)
