import java.io.File;
import java.util.*;
import java.util.stream.Collectors;
import kafka.cluster.Partition;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.requests.DescribeConfigsResponse.ConfigSource;
import org.apache.kafka.common.requests.ListOffsetsRequest;
import org.apache.kafka.storage.internals.log.*;
import scala.Option;
import scala.jdk.javaapi.OptionConverters;

/** Stands in for Kafka's LogManager and ReplicaManager. A broker has the logs that its DescribeLogDirs response lists. */
record LogsView(OdradekBroker broker) {
    private List<DescribeLogDirsResponseData.DescribeLogDirsResult> directories() {
        return broker.client.<DescribeLogDirsResponseData>send(new DescribeLogDirsRequestData().setTopics(null)).results();
    }

    Object logManager() { return this; }
    Object cleaner() { return new CleanerView(broker.client, liveLogDirs()); }
    Object metadataCache() { return broker.metadataCache(); }
    List<File> liveLogDirs() { return directories().stream().filter(row -> row.errorCode() == 0).map(row -> new File(row.logDir())).toList(); }
    Option<UnifiedLog> localLog(TopicPartition partition) { return OptionConverters.toScala(getLog(partition)); }
    Optional<UnifiedLog> getLog(TopicPartition partition) { return getLog(partition, false); }

    Optional<UnifiedLog> getLog(TopicPartition partition, boolean isFuture) {
        return directories().stream().flatMap(directory -> directory.topics().stream()
            .filter(topic -> topic.name().equals(partition.topic()))
            .flatMap(topic -> topic.partitions().stream())
            .filter(row -> row.partitionIndex() == partition.partition() && row.isFutureKey() == isFuture)
            .map(row -> StandIn.of(UnifiedLog.class, new Log(broker.client, partition, directory.logDir(), row.partitionSize())))).findAny();
    }

    Option<Partition> onlinePartition(TopicPartition partition) {
        if (broker.isShutdown()) return Option.empty();
        return OptionConverters.toScala(broker.metadataCache().partition(partition.topic(), partition.partition())
            .filter(row -> row.replicaNodes().contains(broker.nodeId))
            .map(row -> StandIn.of(Partition.class, new Object() {
                int getLeaderEpoch() { return row.leaderEpoch(); }
                Object leaderReplicaIdOpt() { return Option.apply(row.leaderId()); }
                // A new leader lists the log before it has opened the partition, but returns offsets only afterwards.
                Object leaderLogIfLocal() { return localLog(partition).filter(log -> row.leaderId() == broker.nodeId && log.logEndOffset() >= 0); }
            })));
    }

    record Log(HarnessClient client, TopicPartition topicPartition, String parentDir, long size) {
        File dir() { return new File(parentDir, topicPartition.toString()); }
        int numberOfSegments() { return dir().list((parent, name) -> name.endsWith(".log")).length; }
        void roll() throws InterruptedException { CleanerView.roll(client, topicPartition.topic()); }
        long logStartOffset() { return listOffset(ListOffsetsRequest.EARLIEST_TIMESTAMP); }
        long logEndOffset() { return listOffset(ListOffsetsRequest.LATEST_TIMESTAMP); }

        LogConfig config() {
            Map<String, String> values = new HashMap<>();
            var entries = client.describeConfigs(ConfigResource.Type.TOPIC, topicPartition.topic());
            // LogConfig would substitute Kafka's defaults.
            if (entries.isEmpty()) throw new AssertionError("Odradek has described no configs of " + topicPartition.topic());
            entries.forEach(entry -> values.put(entry.name(), entry.value()));
            return new LogConfig(values, entries.stream()
                .filter(entry -> entry.configSource() == ConfigSource.TOPIC_CONFIG.id()).map(entry -> entry.name()).collect(Collectors.toSet()));
        }

        private long listOffset(long timestamp) {
            var partition = new ListOffsetsRequestData.ListOffsetsPartition().setPartitionIndex(topicPartition.partition()).setTimestamp(timestamp);
            ListOffsetsResponseData response = client.send(new ListOffsetsRequestData().setReplicaId(-1).setTopics(
                List.of(new ListOffsetsRequestData.ListOffsetsTopic().setName(topicPartition.topic()).setPartitions(List.of(partition)))));
            return response.topics().get(0).partitions().get(0).offset();
        }
    }
}
