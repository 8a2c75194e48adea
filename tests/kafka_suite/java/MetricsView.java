import java.io.*;
import java.net.*;
import java.nio.charset.StandardCharsets;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.locks.*;
import java.util.stream.DoubleStream;
import org.apache.kafka.common.MetricName;
import org.apache.kafka.common.metrics.*;
import org.apache.kafka.common.utils.*;
import org.apache.kafka.server.metrics.KafkaYammerMetrics;

/** Stands in for the quota and login metrics in Kafka's Metrics, with one broker's Prometheus metrics. */
class MetricsView {
    /** Tests poll a metric in a loop without a pause, and so many scrapes would starve the broker. */
    private static final long POLL_INTERVAL_NS = TimeUnit.MILLISECONDS.toNanos(200);
    private static final String CONNECTIONS = "kafka_server_socketservermetrics_connection_count{";
    private static final String EXPIRED_SESSIONS = "expired-connections-killed-count";
    private final OdradekBroker broker;
    private final String url;
    private final ThreadLocal<MetricName> previousName = new ThreadLocal<>();
    private volatile List<String> lines;
    private final Lock lock = new ReentrantLock(true);
    private volatile long finishedAtNs;
    private long startedAtNs = System.nanoTime();

    MetricsView(OdradekBroker broker) {
        this.broker = broker;
        url = SuiteRunner.call("get_metrics_url", broker.clusterId(), broker.nodeId).asText();
    }

    /** Metrics is a final class, so this replaces the map in which it looks up a metric. */
    Metrics toMetrics() throws ReflectiveOperationException {
        Metrics metrics = new Metrics();
        var field = Metrics.class.getDeclaredField("metrics");
        field.setAccessible(true);
        field.set(metrics, StandIn.of(Registry.class, this));
        return metrics;
    }

    public interface Registry extends ConcurrentMap<MetricName, KafkaMetric> {}

    int connectionCount() {
        refresh();
        return (int) values(CONNECTIONS).sum();
    }

    /** Returns a counter of SASL logins or sessions, summed over the test's listeners. */
    private double sessionCount(String name) {
        refresh();
        String exported = name.equals(EXPIRED_SESSIONS)
            ? "kafka_network_socketserver_expiredconnectionskilledcount" : "kafka_server_socketservermetrics_" + name.replace('-', '_');
        if (values(exported).findAny().isEmpty()) throw new StandIn.BrokerInternalsError("Metrics." + name);
        return values(exported).sum() - values(exported + "{listener=\"" + BrokerProperties.HARNESS_LISTENER).sum();
    }

    /** As in Kafka, the brokers of a JVM share this gauge, and it shows the value of one of them. */
    void registerExpiredSessions() {
        var name = KafkaYammerMetrics.getMetricName("kafka.network", "SocketServer", "ExpiredConnectionsKilledCount");
        KafkaYammerMetrics.defaultRegistry().removeMetric(name);
        KafkaYammerMetrics.defaultRegistry().newGauge(name, new com.yammer.metrics.core.Gauge<Double>() {
            @Override
            public Double value() { return sessionCount(EXPIRED_SESSIONS); }
        });
    }

    /** Returns null if the broker does not track the client's usage. */
    KafkaMetric get(MetricName name) {
        if (name.group().equals("total")) {
            return new KafkaMetric(new Object(), name, (Measurable) (unused, nowMs) -> sessionCount(name.name()), new MetricConfig(), Time.SYSTEM);
        }
        if (!Set.of("throttle-time", "request-time", "tokens").contains(name.name())) throw new StandIn.BrokerInternalsError("Metrics." + name.name());
        String kind = name.group().replace("Mutation", "_mutation").toLowerCase(Locale.ROOT);
        String user = URLDecoder.decode(name.tags().get("user"), StandardCharsets.UTF_8);
        String labels = "{kind=\"%s\",user=\"%s\",client_id=\"%s\"}".formatted(kind, user, name.tags().get("client-id"));
        boolean isPolling = name.equals(previousName.get()) && values("odradek_quota_limit" + labels).count() > 0;
        if (!isPolling || isStale()) refresh();
        previousName.set(name);
        OptionalDouble limit = values("odradek_quota_limit" + labels).findAny();
        if (limit.isEmpty()) return null;
        MetricConfig config = new MetricConfig().quota(Quota.upperBound(limit.getAsDouble()));
        if (name.name().equals("tokens")) {
            config.samples(Integer.parseInt(broker.client.brokerConfig(broker.nodeId, "controller.quota.window.num")));
            config.timeWindow(Long.parseLong(broker.client.brokerConfig(broker.nodeId, "controller.quota.window.size.seconds")), TimeUnit.SECONDS);
        }
        return new KafkaMetric(new Object(), name, (Measurable) (unused, nowMs) -> measure(name.name(), labels), config, Time.SYSTEM);
    }

    private double measure(String name, String labels) {
        Utils.sleep(1);
        if (isStale()) refresh();
        if (!name.equals("throttle-time")) return values("odradek_quota_level" + labels).sum();
        // Kafka's throttle time is an average, which is NaN until a request is throttled.
        return throttleMs(labels) / values("odradek_quota_throttled_total" + labels).sum();
    }

    private boolean isStale() { return System.nanoTime() - finishedAtNs > POLL_INTERVAL_NS; }

    /** Threads that wait here together share the next scrape. */
    private void refresh() {
        long calledAtNs = System.nanoTime();
        lock.lock();
        try {
            if (startedAtNs - calledAtNs <= 0) scrape();
        } finally {
            lock.unlock();
        }
    }

    private void scrape() {
        startedAtNs = System.nanoTime();
        try (InputStream body = URI.create(url).toURL().openStream()) {
            lines = Utils.utf8(body.readAllBytes()).lines().filter(line -> line.startsWith("odradek_quota") || line.contains("_socketserver")).toList();
            finishedAtNs = System.nanoTime();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        // The tests check only whether these histograms have a value above zero, so each holds the total.
        Map.of("Produce", "produce", "FetchConsumer", "fetch").forEach((request, kind) -> {
            var name = KafkaYammerMetrics.getMetricName("kafka.network", "RequestMetrics", "ThrottleTimeMs", new LinkedHashMap<>(Map.of("request", request)));
            var histogram = KafkaYammerMetrics.defaultRegistry().newHistogram(name, false);
            histogram.clear();
            histogram.update(Math.round(throttleMs("{kind=\"" + kind + "\"")));
        });
    }

    private double throttleMs(String labels) { return 1000 * values("odradek_quota_throttle_seconds_total" + labels).sum(); }

    private DoubleStream values(String prefix) {
        return lines.stream().filter(line -> line.startsWith(prefix)).mapToDouble(line -> Double.parseDouble(line.substring(line.lastIndexOf(' '))));
    }
}
