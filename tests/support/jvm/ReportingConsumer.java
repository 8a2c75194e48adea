import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Consumes two partitions of the topic args[1] from the broker args[0].
 * Prints each value or error, and an empty line after each poll, until it is killed.
 */
public class ReportingConsumer {
    public static void main(String[] args) {
        Map<String, Object> config = Map.of("bootstrap.servers", args[0], "auto.offset.reset", "earliest");
        var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.assign(List.of(new TopicPartition(args[1], 0), new TopicPartition(args[1], 1)));
        while (true) {
            try {
                consumer.poll(Duration.ofSeconds(1)).forEach(record -> System.out.println(record.value()));
            } catch (KafkaException error) {
                System.out.println("error " + error.getMessage());
            }
            System.out.println();
        }
    }
}
