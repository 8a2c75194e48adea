import java.io.File;
import java.nio.file.*;
import java.time.Duration;
import java.util.*;
import kafka.server.KafkaConfig;
import kafka.server.SharedServer;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.internals.Plugin;
import org.apache.kafka.common.network.ListenerName;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.coordinator.group.GroupConfig;
import org.apache.kafka.metadata.BrokerState;
import org.apache.kafka.metadata.util.BatchFileWriter;
import org.apache.kafka.raft.LeaderAndEpoch;
import org.apache.kafka.server.ServerSocketFactory;
import org.apache.kafka.server.authorizer.Authorizer;
import scala.Option;

/** Stands in for Kafka's BrokerServer, and runs an Odradek process with the test's properties. */
public class OdradekBroker {
    final int nodeId;
    final Deployment deployment;
    volatile HarnessClient client;
    private final SharedServer shared;
    private final KafkaConfig config;
    private volatile MetricsView metrics;
    private volatile BrokerProperties properties;
    volatile boolean isStarted;

    public OdradekBroker(SharedServer shared) {
        this.shared = shared;
        config = new KafkaConfig(shared.brokerConfig().originals(), false) {
            /** As in Kafka, this includes the dynamic configs while the broker runs. */
            @Override
            public Map<String, Object> originals() {
                Map<String, Object> values = super.originals();
                if (!isShutdown()) values.putAll(client.dynamicConfigs(ConfigResource.Type.BROKER, "" + nodeId()));
                return values;
            }

            /** The harnesses read other configs too often for a request, so those keep their static values. */
            @Override
            public Integer getInt(String key) {
                return key.startsWith("log.") && !isShutdown() ? Integer.valueOf(client.brokerConfig(nodeId(), key)) : super.getInt(key);
            }
        };
        nodeId = config().nodeId();
        deployment = Deployment.of(shared.clusterId());
        deployment.brokers.put(nodeId, this);
        // KafkaClusterTestKit has its own socket factory, and creates all brokers before it starts one.
        if (shared.socketFactory() != ServerSocketFactory.INSTANCE) deployment.brokerCount = deployment.brokers.size();
    }

    synchronized void startup() throws Exception {
        if (isStarted) return;
        if (deployment.formattedNodes.add(nodeId)) format();
        properties = new BrokerProperties(this);
        client = new HarnessClient(properties.ports.get(BrokerProperties.HARNESS_LISTENER));
        SuiteRunner.call("start_broker", clusterId(), nodeId, properties.values, deployment.isCluster());
        metrics = new MetricsView(this);
        if (properties.values.containsKey("connections.max.reauth.ms")) metrics.registerExpiredSessions();
        isStarted = true;
        while (processState().equals("starting")) Thread.sleep(20);
        if (!processState().equals("running")) {
            shutdown();
            throw new IllegalStateException("Odradek did not start: " + SuiteRunner.call("read_log", clusterId(), nodeId).asText());
        }
        synchronized (deployment) {
            if (deployment.isCluster() && !deployment.hasFeatureLevels) client.setFeatureLevels(deployment.controller.bootstrapMetadata());
            deployment.hasFeatureLevels = true;
        }
    }

    /** Gives a single node the bootstrap records of the test's controller. A cluster keeps its metadata in PostgreSQL. */
    private void format() throws Exception {
        File metadataLog = new File(config().metadataLogDir(), "__cluster_metadata-0");
        boolean hasRunBefore = new File(metadataLog, "00000000000000000000.log").length() > 0;
        if (!hasRunBefore) Utils.delete(metadataLog);
        Path checkpoint = Path.of(config().metadataLogDir(), "bootstrap.checkpoint");
        Files.deleteIfExists(checkpoint);
        if (deployment.isCluster()) {
            for (String directory : config().logDirs()) Files.deleteIfExists(Path.of(directory, "meta.properties"));
            return;
        }
        try (BatchFileWriter writer = BatchFileWriter.open(checkpoint)) {
            writer.append(deployment.controller.bootstrapMetadata().records());
        }
    }

    void shutdown() throws Exception { shutdown(Duration.ofMinutes(5)); }

    /** A timeout of zero asks for a shutdown without a handover, which becomes SIGKILL. */
    synchronized void shutdown(Duration timeout) throws Exception {
        if (!isStarted) return;
        isStarted = false;
        SuiteRunner.call("stop_broker", clusterId(), nodeId, timeout.isZero());
        while (!processState().equals("stopped")) Thread.sleep(20);
        client.close();
        for (LoginProxy proxy : properties.proxies) proxy.close();
    }

    private String processState() { return SuiteRunner.call("get_broker_state", clusterId(), nodeId).asText(); }

    synchronized void awaitShutdown() {}
    boolean isShutdown() { return !isStarted || !processState().equals("running"); }
    BrokerState brokerState() { return isShutdown() ? BrokerState.NOT_RUNNING : BrokerState.RUNNING; }
    KafkaConfig config() { return config; }
    String clusterId() { return deployment.clusterId; }
    int brokerId() { return nodeId; }
    int boundPort(ListenerName listener) { return properties.ports.get(listener.value()); }
    Object socketServer() { return this; }
    Object dataPlaneRequestProcessor() { return this; }
    Object metrics() throws Exception { return metrics.toMetrics(); }
    int connectionCount(Object loopbackAddress) { return metrics.connectionCount(); }
    QuotasView connectionQuotas() { return new QuotasView(client, nodeId); }
    Object quotaManagers() { return connectionQuotas().managers(); }
    Object quotas() { return quotaManagers(); }
    MetadataView metadataCache() { return new MetadataView(this); }
    Object logManager() { return new LogsView(this); }
    Object replicaManager() { return new LogsView(this); }
    Object credentialProvider() { return new SecurityView(client).credentialProvider(); }

    boolean isConsumerGroupProtocolEnabled() {
        return config().getList("group.coordinator.rebalance.protocols").contains("consumer") && client.features().find("group.version") != null;
    }

    Object authorizerPlugin() {
        if (properties.values.getOrDefault("authorizer.class.name", "").isEmpty()) return Option.empty();
        return Option.apply(Plugin.wrapInstance(StandIn.of(Authorizer.class, new SecurityView(client)), null, "authorizer.class.name"));
    }

    Object sharedServer() {
        return new Object() {
            Object metaPropsEnsemble() { return shared.metaPropsEnsemble(); }
            Object loader() { return isShutdown() ? null : this; }
            long lastAppliedOffset() { return client.metadataEndOffset() - 1; }
            Object raftManager() { return this; }
            Object client() { return this; }

            Object leaderAndEpoch() {
                var quorum = client.quorum();
                return new LeaderAndEpoch(quorum.leaderId() < 0 ? OptionalInt.empty() : OptionalInt.of(quorum.leaderId()), quorum.leaderEpoch());
            }
        };
    }

    Object groupCoordinator() {
        return new Object() {
            Object groupConfig(String group) {
                return Optional.of(client.dynamicConfigs(ConfigResource.Type.GROUP, group)).filter(values -> !values.isEmpty()).map(GroupConfig::new);
            }

            /** The harness creates the offsets topic itself, with these configs. */
            Object groupMetadataTopicConfigs() {
                return Map.of("cleanup.policy", "compact", "compression.type", "producer",
                    "segment.bytes", config().getInt("offsets.topic.segment.bytes").toString());
            }
        };
    }
}
