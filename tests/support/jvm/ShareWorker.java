import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * A share consumer that behaves like tests/support/clients/franz/share, but first renews the lock of each record.
 *
 * Arguments: broker address, topic and group name, number of deliveries.
 */
public class ShareWorker {
    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0],
            "group.id", arguments[1],
            "fetch.max.wait.ms", 100,
            "share.acknowledgement.mode", "explicit",
            "share.acquire.mode", "record_limit",
            "max.poll.records", 7);
        Set<String> renewed = new HashSet<>();
        try (var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(arguments[1]));
            for (int remaining = Integer.parseInt(arguments[2]); remaining > 0; ) {
                for (ConsumerRecord<String, String> record : consumer.poll(Duration.ofMillis(100))) {
                    String value = record.value();
                    short deliveryCount = record.deliveryCount().orElseThrow();
                    if (renewed.add(value)) {
                        consumer.acknowledge(record, AcknowledgeType.RENEW);
                        continue;
                    }
                    System.out.println(value + " " + deliveryCount);
                    remaining--;
                    if (value.startsWith("release") && deliveryCount == 1) {
                        consumer.acknowledge(record, AcknowledgeType.RELEASE);
                    } else if (value.startsWith("reject")) {
                        consumer.acknowledge(record, AcknowledgeType.REJECT);
                    } else {
                        consumer.acknowledge(record, AcknowledgeType.ACCEPT);
                    }
                }
                consumer.commitSync().values().forEach(error -> error.ifPresent(failure -> {
                    throw failure;
                }));
            }
        }
    }
}
