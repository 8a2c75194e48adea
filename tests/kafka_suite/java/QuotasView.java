import java.net.InetAddress;
import java.util.*;
import java.util.stream.Stream;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.metrics.*;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.security.auth.KafkaPrincipal;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.server.quota.*;
import scala.Option;

/** Stands in for Kafka's quota managers and ConnectionQuotas, with one broker's DescribeClientQuotas and DescribeConfigs responses. */
record QuotasView(HarnessClient client, int nodeId) {
    private static final String DEFAULT = "<default>";
    /** Tests use a sensor only as a lock. */
    private static final Metrics SENSORS = new Metrics();

    QuotaFactory.QuotaManagers managers() {
        var replication = StandIn.of(ReplicationQuotaManager.class, new Object());
        return new QuotaFactory.QuotaManagers(
            manager(ClientQuotaManager.class, "consumer_byte_rate"), manager(ClientQuotaManager.class, "producer_byte_rate"),
            manager(ClientRequestQuotaManager.class, "request_percentage"),
            manager(ControllerMutationQuotaManager.class, "controller_mutation_rate"), replication, replication, replication, Optional.empty());
    }

    private <T> T manager(Class<T> type, String key) {
        return StandIn.of(type, new Object() {
            Quota quota(KafkaPrincipal principal, String clientId) { return quota(principal.getName(), clientId); }

            Quota quota(String user, String clientId) {
                Stream<Map<String, String>> ofUser = Stream.of(user, DEFAULT).flatMap(name -> Stream.of(
                    Map.of("user", name, "client-id", clientId), Map.of("user", name, "client-id", DEFAULT), Map.of("user", name)));
                Stream<Map<String, String>> ofClient = Stream.of(Map.of("client-id", clientId), Map.of("client-id", DEFAULT));
                return Quota.upperBound(findLimit(key, Stream.concat(ofUser, ofClient)));
            }

            Object getOrCreateQuotaSensors(Object session, String clientId) {
                return new ClientSensors(Map.of(), SENSORS.sensor(clientId), SENSORS.sensor(clientId));
            }
        });
    }

    /** Returns the limit of the first entity that has one, or else Kafka's value for no limit. */
    private double findLimit(String key, Stream<Map<String, String>> entities) {
        DescribeClientQuotasResponseData response = client.send(new DescribeClientQuotasRequestData());
        Errors.forCode(response.errorCode()).maybeThrow();
        Map<Map<String, String>, Double> limits = new HashMap<>();
        for (var entry : response.entries()) {
            Map<String, String> entity = new HashMap<>();
            entry.entity().forEach(part -> entity.put(part.entityType(), Objects.requireNonNullElse(part.entityName(), DEFAULT)));
            entry.values().stream().filter(row -> row.key().equals(key)).forEach(row -> limits.put(entity, row.value()));
        }
        return entities.map(limits::get).filter(Objects::nonNull).findFirst().orElse((double) Long.MAX_VALUE);
    }

    int connectionRateForIp(InetAddress address) {
        return (int) findLimit("connection_creation_rate", Stream.of(Map.of("ip", address.getHostAddress()), Map.of("ip", DEFAULT)));
    }

    int maxConnectionsPerIpForIp(InetAddress address) {
        return maxConnectionsPerIpOverrideForIp(address).getOrElse(() -> Integer.valueOf(client.brokerConfig(nodeId, "max.connections.per.ip")));
    }

    Option<Integer> maxConnectionsPerIpOverrideForIp(InetAddress address) {
        return Option.apply(Utils.parseMap(client.brokerConfig(nodeId, "max.connections.per.ip.overrides"), ":", ",").get(address.getHostName())).map(Integer::valueOf);
    }
}
