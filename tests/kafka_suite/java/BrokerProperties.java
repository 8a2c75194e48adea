import java.net.InetAddress;
import java.util.*;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import kafka.server.KafkaConfig;
import org.apache.kafka.common.Endpoint;
import org.apache.kafka.common.config.types.Password;
import org.apache.kafka.common.security.auth.*;
import org.apache.kafka.common.utils.Utils;
import scala.jdk.javaapi.CollectionConverters;

/** The properties of an Odradek process: those of the test's broker and controller, and a listener for the stand-ins. */
class BrokerProperties {
    static final String HARNESS_LISTENER = "HARNESS";
    static final String HARNESS_USER = "harness";
    static final String PASSWORD = "harness-secret";
    /** The principal builders of the quota tests switch to these users during a test. */
    private static final List<String> QUOTA_USERS = List.of("ThrottledPrincipal", "UnboundedPrincipal", "Unauthorized");

    final Map<String, String> values = new TreeMap<>();
    /** The port to which clients connect, by listener name. */
    final Map<String, Integer> ports = new HashMap<>();
    final List<LoginProxy> proxies = new ArrayList<>();
    private final OdradekBroker broker;

    BrokerProperties(OdradekBroker broker) throws Exception {
        this.broker = broker;
        Deployment deployment = broker.deployment;
        KafkaConfig controller = deployment.controller.config();
        copy(controller);
        copy(broker.config());
        PluginSettings.replacePlugins(values);
        // Odradek would not start with this key, which some classes set for all of their tests. Requests for tokens still fail.
        values.remove("delegation.token.secret.key");
        values.keySet().removeIf(key -> key.matches("controller\\.quorum\\..*|unstable\\..*|broker\\.id|log\\.dir"));
        values.put("process.roles", "broker,controller");
        // Some directories are relative to the working directory of the JVM, which Odradek does not share.
        values.put("log.dirs", format(broker.config().logDirs().stream().map(path -> new java.io.File(path).getAbsolutePath()).toList()));
        values.put("metadata.log.dir", broker.config().metadataLogDir());
        values.merge("super.users", "User:" + HARNESS_USER, (users, user) -> users + ";" + user);
        String jaasFile = System.getProperty("java.security.auth.login.config");
        if (jaasFile != null && new java.io.File(jaasFile).exists()) values.put("odradek.sasl.jaas.file", jaasFile);
        if (deployment.isCluster()) {
            // Tests name this empty plugin only because Kafka requires one. The cluster's object store takes its place.
            values.remove("remote.log.storage.manager.class.name", "org.apache.kafka.server.log.remote.storage.NoOpRemoteStorageManager");
            values.put("odradek.cluster.id", deployment.clusterId);
            values.put("odradek.release.version", deployment.controller.bootstrapMetadata().metadataVersion().version());
            if (!deployment.scramArguments.isEmpty()) values.put("odradek.add.scram", String.join(" ", deployment.scramArguments));
        }
        List<Endpoint> endpoints = new ArrayList<>(CollectionConverters.asJava(broker.config().dataPlaneListeners()));
        // A separate controller may reuse the name of a broker's listener, but one process cannot.
        List<String> controllerListeners = new ArrayList<>(controller.controllerListenerNames());
        endpoints.forEach(endpoint -> controllerListeners.remove(endpoint.listener()));
        values.put("controller.listener.names", String.join(",", controllerListeners));
        for (Endpoint endpoint : CollectionConverters.asJava(controller.controllerListeners())) {
            if (controllerListeners.contains(endpoint.listener())) endpoints.add(endpoint);
        }
        configureListeners(endpoints, controllerListeners);
    }

    private void copy(KafkaConfig config) {
        config.originals().forEach((key, value) -> {
            if (value != null) values.put(key, format(value));
        });
    }

    private static String format(Object value) {
        if (value instanceof Password password) return password.value();
        if (value instanceof Class<?> type) return type.getName();
        if (value instanceof List<?> list) return list.stream().map(BrokerProperties::format).collect(Collectors.joining(","));
        return value.toString();
    }

    private void configureListeners(List<Endpoint> endpoints, List<String> controllerListeners) throws Exception {
        values.keySet().removeAll(List.of("listeners", "advertised.listeners", "listener.security.protocol.map"));
        // Odradek cannot load a principal builder. On plaintext listeners, a proxy logs in as the user that it would choose.
        boolean isPlaintext = endpoints.stream().allMatch(endpoint -> endpoint.securityProtocol() == SecurityProtocol.PLAINTEXT);
        String builder = isPlaintext ? values.remove("principal.builder.class") : null;
        for (Endpoint endpoint : endpoints) {
            String name = endpoint.listener();
            int port = endpoint.port() == 0 ? reservePort(name) : endpoint.port();
            ports.put(name, port);
            if (builder == null) {
                addListener(name, port, endpoint.securityProtocol());
            } else {
                AuthenticationContext context = new PlaintextAuthenticationContext(InetAddress.getLoopbackAddress(), name);
                KafkaPrincipalBuilder principals = Utils.newInstance(builder, KafkaPrincipalBuilder.class);
                Supplier<String> user = () -> principals.build(context).getName();
                proxies.add(new LoginProxy(port, addSaslListener(name, user.get()), user));
            }
            if (builder != null || !controllerListeners.contains(name)) advertise(name);
        }
        ports.put(HARNESS_LISTENER, addSaslListener(HARNESS_LISTENER, HARNESS_USER));
        advertise(HARNESS_LISTENER);
        if (builder != null) {
            values.remove("security.inter.broker.protocol");
            values.put("inter.broker.listener.name", HARNESS_LISTENER);
            values.put("sasl.mechanism.inter.broker.protocol", "PLAIN");
        }
    }

    private int addSaslListener(String name, String user) {
        int port = reservePort(name + " with SASL");
        addListener(name, port, SecurityProtocol.SASL_PLAINTEXT);
        String prefix = "listener.name." + name.toLowerCase(Locale.ROOT);
        values.put(prefix + ".sasl.enabled.mechanisms", "PLAIN");
        values.put(prefix + ".plain.connections.max.reauth.ms", "0");
        values.put(prefix + ".plain.sasl.jaas.config", "org.apache.kafka.common.security.plain.PlainLoginModule required "
            + QUOTA_USERS.stream().map(other -> "user_%s=\"%s\" ".formatted(other, PASSWORD)).collect(Collectors.joining())
            + "username=\"%1$s\" password=\"%2$s\" user_%1$s=\"%2$s\";".formatted(user, PASSWORD));
        return port;
    }

    private void addListener(String name, int port, SecurityProtocol protocol) {
        append("listeners", name + "://localhost:" + port);
        append("listener.security.protocol.map", name + ":" + protocol);
    }

    /** Keeps the address that the test advertises, unless clients must connect to a proxy. */
    private void advertise(String name) {
        String configured = format(Objects.requireNonNullElse(broker.config().originals().get("advertised.listeners"), ""));
        append("advertised.listeners", Arrays.stream(configured.split(", *"))
            .filter(listener -> proxies.isEmpty() && listener.startsWith(name + "://"))
            .findAny().orElse(name + "://localhost:" + ports.get(name)));
    }

    private void append(String key, String item) { values.merge(key, item, (items, last) -> items + "," + last); }
    private int reservePort(String name) { return SuiteRunner.call("reserve_port", broker.clusterId(), broker.nodeId + " " + name).asInt(); }
}
