import java.io.File;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.internals.Topic;
import org.apache.kafka.common.message.OffsetCommitRequestData;
import org.apache.kafka.common.message.OffsetCommitRequestData.*;
import org.apache.kafka.common.requests.IncrementalAlterConfigsRequest;
import org.apache.kafka.storage.internals.checkpoint.OffsetCheckpointFile;
import org.apache.kafka.test.TestUtils;

/** Stands in for Kafka's LogCleaner and UnifiedLog.roll, with which tests compact the offsets topic of a single node. */
record CleanerView(HarnessClient client, List<File> directories) {
    /** No request rolls a segment, so this commits an offset for another group while segments expire immediately. */
    static void roll(HarnessClient client, String topic) throws InterruptedException {
        if (!topic.equals(Topic.GROUP_METADATA_TOPIC_NAME)) throw new StandIn.BrokerInternalsError("UnifiedLog.roll");
        setConfig(client, new ConfigResource(ConfigResource.Type.TOPIC, topic), "segment.ms", "1");
        Thread.sleep(2);
        client.send(new OffsetCommitRequestData().setGroupId("harness").setTopics(List.of(new OffsetCommitRequestTopic()
            .setTopicId(client.metadata().topics().find(topic).topicId()).setPartitions(List.of(new OffsetCommitRequestPartition())))));
        setConfig(client, new ConfigResource(ConfigResource.Type.TOPIC, topic), "segment.ms", null);
    }

    boolean awaitCleaned(TopicPartition partition, long offset, long timeoutMs) throws Exception {
        setConfig(client, new ConfigResource(ConfigResource.Type.BROKER, ""), "log.cleaner.backoff.ms", "100");
        File file = new File(directories.get(0), "cleaner-offset-checkpoint");
        TestUtils.waitForCondition(() -> file.exists() && new OffsetCheckpointFile(file, null).read().getOrDefault(partition, 0L) >= offset,
            timeoutMs, "The log was not compacted");
        return true;
    }

    private static void setConfig(HarnessClient client, ConfigResource resource, String key, String value) {
        var change = new AlterConfigOp(new ConfigEntry(key, value), value == null ? AlterConfigOp.OpType.DELETE : AlterConfigOp.OpType.SET);
        client.send(new IncrementalAlterConfigsRequest.Builder(List.of(resource), Map.of(resource, List.of(change)), false).build().data());
    }
}
