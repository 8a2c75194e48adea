import java.util.*;
import java.util.concurrent.*;

/** The servers that a test has created with one cluster id. One broker becomes a single node, and several become a cluster. */
public class Deployment {
    private static final Map<String, Deployment> BY_CLUSTER_ID = new ConcurrentHashMap<>();

    final String clusterId;
    final SortedMap<Integer, OdradekBroker> brokers = new ConcurrentSkipListMap<>();
    final Set<Integer> formattedNodes = ConcurrentHashMap.newKeySet();
    final Set<OdradekController> runningControllers = ConcurrentHashMap.newKeySet();
    OdradekController controller;
    boolean hasFeatureLevels;
    /** 0 if the test creates its brokers one by one, which only tests with several brokers do. */
    public int brokerCount;
    public List<String> scramArguments = List.of();

    private Deployment(String clusterId) {
        this.clusterId = clusterId;
    }

    public static Deployment of(String clusterId) {
        return BY_CLUSTER_ID.computeIfAbsent(clusterId, Deployment::new);
    }

    boolean isCluster() {
        return brokerCount != 1;
    }

    List<OdradekBroker> runningBrokers() {
        return brokers.values().stream().filter(broker -> !broker.isShutdown()).toList();
    }

    /** The harnesses stop the controllers last, so the test is over when no server is left. */
    void closeIfUnused() {
        if (runningControllers.isEmpty() && runningBrokers().isEmpty() && BY_CLUSTER_ID.remove(clusterId, this)) {
            SuiteRunner.call("close_deployment", clusterId);
        }
    }
}
