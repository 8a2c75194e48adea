import java.util.*;
import java.util.stream.Collectors;
import org.apache.kafka.common.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.message.MetadataResponseData.*;
import org.apache.kafka.common.network.ListenerName;
import org.apache.kafka.common.requests.DescribeConfigsResponse.ConfigSource;
import org.apache.kafka.metadata.*;

/** Stands in for Kafka's MetadataCache, with one broker's Metadata and DescribeConfigs responses. */
record MetadataView(OdradekBroker broker) {
    /** As in Kafka, a stopped broker keeps its last metadata. */
    private MetadataResponseData metadata() {
        return !broker.isStarted && broker.client.lastMetadata != null ? broker.client.lastMetadata : broker.client.metadata();
    }

    private Optional<MetadataResponseTopic> topic(String name) {
        return Optional.ofNullable(metadata().topics().find(name));
    }

    Optional<MetadataResponsePartition> partition(String topic, int index) {
        return topic(topic).flatMap(found -> found.partitions().stream().filter(row -> row.partitionIndex() == index).findAny());
    }

    boolean contains(String topic) { return topic(topic).isPresent(); }
    boolean contains(TopicPartition partition) { return partition(partition.topic(), partition.partition()).isPresent(); }
    boolean hasAliveBroker(int nodeId) { return metadata().brokers().find(nodeId) != null; }
    Optional<Integer> numPartitions(String topic) { return topic(topic).map(found -> found.partitions().size()); }
    Uuid getTopicId(String topic) { return topic(topic).map(MetadataResponseTopic::topicId).orElse(Uuid.ZERO_UUID); }
    Set<String> getAllTopics() { return topicNamesToIds().keySet(); }

    Map<String, Uuid> topicNamesToIds() {
        return metadata().topics().stream().collect(Collectors.toMap(MetadataResponseTopic::name, MetadataResponseTopic::topicId));
    }

    Optional<LeaderAndIsr> getLeaderAndIsr(String topic, int index) {
        return partition(topic, index).map(row -> new LeaderAndIsr(row.leaderId(), row.leaderEpoch(), row.isrNodes(), LeaderRecoveryState.RECOVERED, -1));
    }

    Optional<Node> getAliveBrokerNode(int nodeId, ListenerName listener) {
        return hasAliveBroker(nodeId) ? Optional.of(new Node(nodeId, "localhost", broker.deployment.brokers.get(nodeId).boundPort(listener))) : Optional.empty();
    }

    Optional<Node> getPartitionLeaderEndpoint(String topic, int index, ListenerName listener) {
        return partition(topic, index).map(row -> getAliveBrokerNode(row.leaderId(), listener).orElse(Node.noNode()));
    }

    Object currentImage() {
        return new Object() {
            Object cluster() { return this; }

            Object brokers() {
                DescribeClusterResponseData response = broker.client.send(new DescribeClusterRequestData().setIncludeFencedBrokers(true));
                return response.brokers().stream().collect(Collectors.toMap(row -> row.brokerId(), row -> StandIn.of(BrokerRegistration.class, new Object() {
                    boolean fenced() { return row.isFenced(); }
                })));
            }
        };
    }

    Properties topicConfig(String topic) {
        Properties overrides = new Properties();
        for (var entry : broker.client.describeConfigs(ConfigResource.Type.TOPIC, topic)) {
            if (entry.configSource() == ConfigSource.TOPIC_CONFIG.id()) overrides.put(entry.name(), entry.value());
        }
        return overrides;
    }
}
