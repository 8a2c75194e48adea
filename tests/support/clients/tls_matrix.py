"""Listeners and Java clients with the kinds of certificates and stores that common tools produce."""

import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

Properties = dict[str, str]

PASSWORD = "store-secret"
ANONYMOUS, REJECTED, UNUSABLE = "ANONYMOUS", "(handshake fails)", "(startup fails)"
P256, P384, P521 = (f"ec -pkeyopt ec_paramgen_curve:P-{bits}" for bits in (256, 384, 521))
RSA = "rsa:2048"
VERSIONS = ("TLSv1.2", "TLSv1.3")
AUTHORITY = "basicConstraints=critical,CA:true keyUsage=critical,keyCertSign,cRLSign"
LEAF = "basicConstraints=critical,CA:false keyUsage=critical,digitalSignature,keyEncipherment"
BOTH_USAGES = "extendedKeyUsage=serverAuth,clientAuth"
HOST, CRITICAL_HOST = "subjectAltName=IP:127.0.0.1", "subjectAltName=critical,IP:127.0.0.1"


@dataclass(frozen=True)
class Case:
    """A connection, and the name of its principal on Kafka and on Odradek. The TLS guide explains each difference."""

    listener: str
    client: Properties
    on_kafka: str
    on_odradek: str


class TlsMatrix:
    """Creates the stores in a directory, in which `run_keytool` must also run."""

    def __init__(self, directory: Path, run_keytool: Callable[..., None]) -> None:
        self.directory = directory
        self._run_keytool = run_keytool
        self.listeners: dict[str, Properties] = {}
        self.cases: dict[str, Case] = {}
        (directory / "utf8.cnf").write_text("[req]\nstring_mask=utf8only\n")
        (directory / "legacy.cnf").write_text("[req]\nstring_mask=default\n")
        self.openssl("genrsa -out shared-rsa.key 2048")
        self.issue("root", AUTHORITY, issuer=None, key=RSA)
        self.issue("issuing", AUTHORITY)
        self.issue("unrelated", AUTHORITY, issuer=None)
        self.issue("broker", HOST)
        self.issue("alice", issuer="issuing")
        self.issue("stranger", issuer="unrelated")
        self.listen("required")
        self.listen("requested", {"ssl.client.auth": "requested"})
        self._add_selection()
        self._add_products()
        self._add_keys()
        self._add_chains()
        self._add_extensions()
        self._add_subjects()
        self._add_protocols()

    def openssl(self, command: str, *arguments: str) -> None:
        result = subprocess.run(
            ["openssl", *command.split(), *arguments], cwd=self.directory, capture_output=True, check=False
        )
        assert result.returncode == 0, result.stderr

    def keytool(self, command: str) -> None:
        self._run_keytool(*command.split(), "-noprompt", "-storepass", PASSWORD)

    def issue(
        self,
        name: str,
        extensions: str = LEAF,
        *,
        subject: str = "",
        issuer: str | None = "root",
        key: str = P256,
        options: str = "",
    ) -> Properties:
        """Write NAME.key, NAME.crt and NAME.chain, which omits the root, and return their PEM keystore."""
        source = "-key shared-rsa.key" if key == RSA and issuer else f"-newkey {key}"  # generating RSA keys is slow
        signer = f"-CA {issuer}.crt -CAkey {issuer}.key" if issuer else ""
        self.openssl(
            f"req -x509 -config utf8.cnf -utf8 -nodes {source} {signer} -keyout {name}.key -out {name}.crt {options}",
            *("-subj", subject or f"/CN={name}"),
            *(word for extension in extensions.split() for word in ("-addext", extension)),
        )
        self.join(f"{name}.chain", f"{name}.crt", *([f"{issuer}.chain"] if issuer not in (None, "root") else []))
        return self.pem(name)

    def expire(self, name: str, issuer: str) -> None:
        """Write NAME-expired.crt, with the same subject and key."""
        self.openssl(f"x509 -x509toreq -in {name}.crt -key {name}.key -copy_extensions copy -out {name}.csr")
        self.openssl(
            f"x509 -req -in {name}.csr -CA {issuer}.crt -CAkey {issuer}.key -copy_extensions copy -days -1 "
            f"-out {name}-expired.crt"
        )

    def join(self, target: str, *files: str) -> str:
        (self.directory / target).write_text("".join((self.directory / file).read_text() for file in files))
        return str(self.directory / target)

    def pem(self, name: str, *certificates: str) -> Properties:
        files = [f"{name}.key", *([f"{each}.crt" for each in certificates] or [f"{name}.chain"])]
        return {"ssl.keystore.type": "PEM", "ssl.keystore.location": self.join("+".join(files), *files)}

    def trust(self, *names: str) -> Properties:
        location = self.join("+".join(names) + ".trust", *(f"{name}.crt" for name in names))
        return {"ssl.truststore.type": "PEM", "ssl.truststore.location": location}

    def store(self, file: str, kind: str = "keystore") -> Properties:
        return {
            f"ssl.{kind}.type": "JKS" if file.endswith(".jks") else "PKCS12",
            f"ssl.{kind}.location": str(self.directory / file),
            f"ssl.{kind}.password": PASSWORD,
        }

    def pkcs12(self, name: str, options: str = "") -> Properties:
        self.openssl(
            f"pkcs12 -export -inkey {name}.key -in {name}.chain -name key -out {name}.p12 -passout pass:{PASSWORD}",
            *options.split(),
        )
        return self.store(f"{name}.p12")

    def combine(self, file: str, *names: str) -> Properties:
        """Return a keystore with several keys, whose aliases are in the given order."""
        for alias, name in enumerate(names):
            self.pkcs12(name)
            self.keytool(
                f"-importkeystore -srckeystore {name}.p12 -srcstorepass {PASSWORD} -srcalias key -destalias {alias} "
                f"-destkeystore {file} -deststoretype {self.store(file)['ssl.keystore.type']}"
            )
        return self.store(file)

    def listen(self, name: str, properties: Properties | None = None) -> str:
        defaults = self.pem("broker") | self.trust("root") | {"ssl.client.auth": "required"}
        self.listeners[name] = defaults | (properties or {})
        return name

    def add(self, name: str, client: Properties, outcome: str, listener: str = "required", ours: str = "") -> None:
        """Add a case for each TLS version, unless the client has one."""
        for version in [client["ssl.enabled.protocols"]] if "ssl.enabled.protocols" in client else VERSIONS:
            properties = self.trust("root") | {"ssl.enabled.protocols": version} | client
            self.cases[f"{name}, {version}"] = Case(listener, properties, outcome, ours or outcome)

    def _add_selection(self) -> None:
        for names in (("alice", "stranger"), ("stranger", "alice")):
            keystore = self.combine(f"{names[0]}-first.jks", *names)
            self.add(f"two keys, {names[0]} first", keystore, "CN=alice")
            self.add(f"PKIX, {names[0]} first", keystore | {"ssl.keymanager.algorithm": "PKIX"}, "CN=alice")
        for listener, outcome in (("required", REJECTED), ("requested", ANONYMOUS)):
            self.add(f"{listener}, no key", {}, outcome, listener)
            self.add(f"{listener}, unrelated key", self.pem("stranger"), outcome, listener)
        self.issue("impostor", AUTHORITY, subject="/CN=root", issuer=None)
        self.add("forged issuer", self.issue("forged", issuer="impostor"), REJECTED, "requested")
        self.add("not requested", self.pem("alice"), ANONYMOUS, self.listen("none", {"ssl.client.auth": "none"}))
        for name in "abcd":
            self.issue(name, AUTHORITY, subject=f"/description={name * 9000}", issuer=None)
        listener = self.listen("large", self.trust("root", *"abc"))
        self.add("27 KB of authorities", self.store("stranger-first.jks"), "CN=alice", listener)
        listener = self.listen("oversized", self.trust("root", *"abcd"))
        self.add("36 KB of authorities", self.pem("alice"), REJECTED, listener, ours="CN=alice")

    def _add_products(self) -> None:
        """Use each product's kind of certificate on both sides."""
        client = self.issue("certmanager", f"{LEAF} {CRITICAL_HOST}", subject="/", key=RSA)
        self.add("cert-manager", client, "", self.listen("certmanager", self.pkcs12("certmanager", "-legacy")))

        self.issue("vault", f"{LEAF},keyAgreement {BOTH_USAGES} {HOST}", issuer="issuing", key=RSA)
        client = self.pem("vault", "vault", "issuing", "root")
        self.add("Vault", client, "CN=vault", self.listen("vault", client | self.trust("issuing", "root")))

        self.issue("strimzi", HOST, subject="/O=io.strimzi/CN=my-cluster-kafka", key=RSA, options="-sha512")
        client = self.pkcs12("strimzi", "-certfile root.crt -keypbe aes-128-cbc -certpbe aes-128-cbc")
        self.keytool("-importcert -file root.crt -keystore trust.p12")
        listener = self.listen("strimzi", client | self.store("trust.p12", "truststore"))
        self.add("Strimzi", client, "CN=my-cluster-kafka,O=io.strimzi", listener)

        self.issue("spire", f"{AUTHORITY} subjectAltName=URI:spiffe://example.org", subject="/O=SPIFFE/serialNumber=1")
        extensions = f"{LEAF},keyAgreement {BOTH_USAGES} {HOST},URI:spiffe://example.org/ns/a/sa/b"
        client = self.issue("svid", extensions, subject="/C=US/O=SPIRE/x500UniqueIdentifier=ab", issuer="spire")
        self.add("SPIFFE", client, "2.5.4.45=#0c026162,O=SPIRE,C=US", self.listen("spiffe", client))

        self.issue("e7", f"{AUTHORITY} extendedKeyUsage=serverAuth", subject="/C=US/O=Let's Encrypt/CN=E7", key=P384)
        server = self.issue("acme", f"{LEAF} extendedKeyUsage=serverAuth {CRITICAL_HOST}", subject="/", issuer="e7")
        self.add("Let's Encrypt broker", self.pem("alice"), "CN=alice", self.listen("acme", server))
        self.add("Let's Encrypt client", server, REJECTED)

        subject = "CN=Unknown,OU=Unknown,O=Unknown,L=Unknown,ST=Unknown,C=Unknown"
        self.keytool(
            f"-genkeypair -keyalg EC -dname {subject} -ext san=ip:127.0.0.1 -keystore own.jks -storetype JKS "
            f"-keypass {PASSWORD}"
        )
        client = self.store("own.jks") | self.store("own.jks", "truststore")
        self.add("keytool, self-signed", client, subject, self.listen("keytool", client))

        self.openssl("req -new -config utf8.cnf -key alice.key -subj /CN=v1 -out v1.csr")
        self.openssl("x509 -req -in v1.csr -CA root.crt -CAkey root.key -text -out v1.crt")
        self.add("openssl, no extensions", self.pem("alice", "v1"), "CN=v1")

    def _add_keys(self) -> None:
        for name, key, on_client, on_broker in [
            ("p384", P384, "", ""),
            ("p521", P521, "", ""),
            ("ed25519", "ed25519", "", ""),
            ("pss", "rsa-pss", "", UNUSABLE),
            ("rsa1024", "rsa:1024", REJECTED, UNUSABLE),
        ]:
            self.issue(name, HOST, key=key)
            keystore = self.combine(f"{name}.jks", name)
            self.add(f"{name} client", keystore, f"CN={name}", ours=on_client)
            self.add(f"{name} broker", self.pem("alice"), "CN=alice", self.listen(name, keystore), ours=on_broker)
        self.add("PSS signature", self.issue("padded", options="-sigopt rsa_padding_mode:pss"), "CN=padded")
        self.add("SHA-1 signature", self.issue("sha1", options="-sha1"), "CN=sha1", ours=REJECTED)
        self.openssl(f"pkcs8 -topk8 -v1 PBE-SHA1-3DES -in broker.key -out encrypted.key -passout pass:{PASSWORD}")
        listener = self.listen("encrypted", self.pem("encrypted", "broker") | {"ssl.key.password": PASSWORD})
        self.add("encrypted key", self.pem("alice"), "CN=alice", listener)
        listener = self.listen("dual", self.combine("dual.jks", "vault", "svid"))
        for algorithm in ("RSA", "ECDSA"):
            client = self._with_suite(f"TLS_ECDHE_{algorithm}_WITH_AES_128_GCM_SHA256")
            self.add(f"two broker keys, {algorithm}", client, "CN=alice", listener)

    def _add_chains(self) -> None:
        self.add("missing intermediate", self.pem("alice", "alice"), ANONYMOUS, "requested")
        self.add("intermediate in the truststore", self.pem("alice", "alice"), "CN=alice", "vault")
        self.issue("zero", AUTHORITY, issuer=None, options="-set_serial 0")
        self.issue("negative", AUTHORITY, issuer=None, options="-set_serial -5")
        self.issue("bare", "subjectKeyIdentifier=hash", issuer=None)
        self.issue("old", AUTHORITY, issuer=None)
        self.expire("old", "old")
        self.issue("rekeyed", AUTHORITY, subject="/CN=zero", issuer=None)
        anchors = self.listen("anchors", self.trust("issuing", "old-expired", "bare", "stranger", "unrelated"))
        serials = self.listen("serials", self.trust("zero", "negative", "rekeyed"))
        self.add("intermediate as anchor", self.pem("alice"), "CN=alice", anchors)
        self.add("outside the intermediate", self.pem("broker"), REJECTED, anchors)
        for name in ("zero", "negative", "rekeyed"):
            self.add(f"{name} root", self.issue(f"by-{name}", issuer=name), f"CN=by-{name}", serials)
        self.add("expired root", self.issue("by-old", issuer="old"), "CN=by-old", anchors, ours=REJECTED)
        self.add("anchor is no authority", self.issue("by-bare", issuer="bare"), REJECTED, anchors)
        self.add("issued by a client", self.issue("minted", issuer="alice"), REJECTED)
        self.expire("alice", "issuing")
        self.add("expired", self.pem("alice", "alice-expired", "issuing"), REJECTED, "requested")
        self.expire("root", "unrelated")
        self.add("expired cross-signature", self.pem("alice", "alice", "issuing", "root-expired"), "CN=alice")
        self.add("only the leaf is trusted", self.pem("alice"), REJECTED, self.listen("pinned", self.trust("alice")))

    def _add_extensions(self) -> None:
        for name, extensions, outcome, ours in [
            ("client-usage", "extendedKeyUsage=critical,clientAuth", "", ""),
            ("server-usage", "extendedKeyUsage=serverAuth", REJECTED, ""),
            ("any-usage", "extendedKeyUsage=anyExtendedKeyUsage", "", REJECTED),
            ("encipherment", "keyUsage=keyEncipherment", REJECTED, ""),
            ("agreement", "keyUsage=keyAgreement", REJECTED, ""),
            ("unknown-critical", "1.2.3.4=critical,ASN1:NULL", REJECTED, ""),
            ("authority", "basicConstraints=critical,CA:true", "", ""),
        ]:
            self.add(name, self.issue(name, extensions), outcome or f"CN={name}", ours=ours)
        self.add("issuer for servers only", self.issue("by-e7", BOTH_USAGES, issuer="e7"), "CN=by-e7", ours=REJECTED)
        self.issue("limited", f"{AUTHORITY} nameConstraints=critical,permitted;DNS:example.org")
        for host, outcome in (("a.example.org", "CN=a.example.org"), ("a.example.com", REJECTED)):
            self.add(f"constraint, {host}", self.issue(host, f"subjectAltName=DNS:{host}", issuer="limited"), outcome)

    def _add_subjects(self) -> None:
        for name, subject, principal, options in [
            ("email", "/CN=a/emailAddress=a@b", "1.2.840.113549.1.9.1=#1603614062,CN=a", ""),
            ("directory", "/DC=org/DC=example/OU=a/OU=b/UID=c", "UID=c,OU=b,OU=a,DC=example,DC=org", ""),
            ("multivalued", "/O=x/CN=long+OU=b", "OU=b+CN=long,O=x", ""),
            ("escapes", '/O=A, Inc./CN= #"a";<b>=c ', r"CN=\ \#\"a\"\;\<b\>\=c\ ,O=A\, Inc.", ""),
            ("utf8", "/O=Müller/CN=東京", "CN=東京,O=Müller", ""),
            ("wildcard", "/CN=*.example.org", "CN=*.example.org", ""),
            ("teletex", "/O=printable/CN=a_b", "CN=a_b,O=printable", "-config legacy.cnf"),
        ]:
            self.add(f"{name} subject", self.issue(name, subject=subject, options=options), principal)
        listener = self.listen("mapped", {"ssl.principal.mapping.rules": "RULE:^CN=(.*),O=io.strimzi$/$1/U"})
        self.add("mapped", self.pem("strimzi"), "MY-CLUSTER-KAFKA", listener)
        self.add("no mapping rule", self.pem("certmanager"), REJECTED, listener)

    def _add_protocols(self) -> None:
        for enabled in VERSIONS:
            listener = self.listen(f"tls{enabled[-1]}", {"ssl.enabled.protocols": enabled})
            for offered in (*VERSIONS, ",".join(VERSIONS)):
                client = self.pem("alice") | {"ssl.enabled.protocols": offered}
                self.add(f"only {enabled}", client, "CN=alice" if enabled in offered else REJECTED, listener)
        suites = "TLS_CHACHA20_POLY1305_SHA256,TLS_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA"
        listener = self.listen("suites", self.pem("vault") | {"ssl.cipher.suites": suites})
        self.add("listed suites", self.pem("alice"), "CN=alice", listener)
        self.add("unlisted suite", self._with_suite("TLS_AES_256_GCM_SHA384"), REJECTED, listener)
        for suite, ours in [
            ("TLS_AES_256_GCM_SHA384", ""),
            ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", ""),
            ("TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA384", ""),
            ("TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA", REJECTED),
            ("TLS_RSA_WITH_AES_128_GCM_SHA256", REJECTED),
        ]:
            self.add(suite, self._with_suite(suite) | self.pem("vault"), "CN=vault", "vault", ours)

    def _with_suite(self, suite: str) -> Properties:
        version = "TLSv1.2" if "_WITH_" in suite else "TLSv1.3"
        return self.pem("alice") | {"ssl.cipher.suites": suite, "ssl.enabled.protocols": version}
