import java.util.*;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;
import kafka.server.KafkaConfig;
import kafka.server.SharedServer;
import org.apache.kafka.controller.ResultOrError;
import org.apache.kafka.metadata.bootstrap.BootstrapMetadata;
import org.apache.kafka.raft.LogOffsetMetadata;
import org.apache.kafka.test.TestUtils;

/** Stands in for Kafka's ControllerServer. It starts no process, because every Odradek broker is also a controller. */
public class OdradekController {
    private final SharedServer shared;
    private final Deployment deployment;
    private final BootstrapMetadata bootstrapMetadata;

    public OdradekController(SharedServer shared, BootstrapMetadata bootstrapMetadata) {
        this.shared = shared;
        this.bootstrapMetadata = bootstrapMetadata;
        deployment = Deployment.of(shared.clusterId());
        deployment.controller = this;
    }

    /** Returns the running broker with this controller's id, or else any running broker. */
    private OdradekBroker broker() {
        return deployment.runningBrokers().stream().min(Comparator.comparing(broker -> broker.nodeId != config().nodeId()))
            .orElseThrow(() -> new Error("Odradek has no controller while no broker is running"));
    }

    void startup() { deployment.runningControllers.add(this); }

    void shutdown() {
        deployment.runningControllers.remove(this);
        deployment.closeIfUnused();
    }

    void awaitShutdown() {}
    KafkaConfig config() { return shared.controllerConfig(); }
    String clusterId() { return deployment.clusterId; }
    BootstrapMetadata bootstrapMetadata() { return bootstrapMetadata; }
    Object socketServer() { return broker().socketServer(); }
    Object metrics() throws Exception { return broker().metrics(); }
    Object quotaManagers() { return broker().quotaManagers(); }
    Object authorizerPlugin() { return broker().authorizerPlugin(); }
    Object metadataCache() { return broker().metadataCache(); }

    /** The harness passes this port only to Kafka's Raft client, which never starts. */
    Object socketServerFirstBoundPortFuture() { return CompletableFuture.completedFuture(0); }

    Object sharedServer() {
        return new Object() {
            Object metaPropsEnsemble() { return shared.metaPropsEnsemble(); }
            Object raftManager() { return OdradekController.this.raftManager(); }
        };
    }

    Object raftManager() {
        return new Object() {
            Object raftLog() { return this; }
            Object endOffset() { return new LogOffsetMetadata(broker().client.metadataEndOffset()); }
        };
    }

    Object controller() {
        return new Object() {
            boolean isActive() { return true; }

            Object waitForReadyBrokers(int count) throws InterruptedException {
                TestUtils.waitForCondition(() -> broker().client.metadata().brokers().size() >= count, "Too few brokers");
                return CompletableFuture.completedFuture(null);
            }

            Object findAllTopicIds(Object context) {
                return CompletableFuture.completedFuture(broker().metadataCache().topicNamesToIds());
            }

            Object findTopicIds(Object context, Collection<String> names) {
                return CompletableFuture.completedFuture(names.stream().collect(
                    Collectors.toMap(name -> name, name -> ResultOrError.of(broker().metadataCache().getTopicId(name)))));
            }
        };
    }
}
