import java.io.FileReader;
import java.time.Duration;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The Java counterpart of tests/support/clients/failover_application.py. Its settings are in app.properties. */
public class FailoverApplication extends Actor {
    private static final Properties CONFIG = new Properties();

    public static void main(String[] arguments) throws Exception {
        String kind = arguments[0];
        start(arguments[1]);
        onSendError = System.out::println;
        mayOmitOffset = true;
        CONFIG.load(new FileReader("app.properties"));
        if (kind.equals("transform")) {
            CONFIG.put("transactional.id", options.get("name").asText());
            CONFIG.put("enable.auto.commit", false);
        }
        if (!kind.equals("consumer")) {
            retry(FailoverApplication::startProducer);
        }
        if (!kind.equals("once")) {
            CONFIG.put("group.id", settings.get("group").asText());
            CONFIG.put("isolation.level", "read_committed");
            CONFIG.put("auto.offset.reset", "earliest");
            consumer = new KafkaConsumer<>(CONFIG, new StringDeserializer(), new StringDeserializer());
            consumer.subscribe(List.of(topic));
        }
        repeat(name -> {
            switch (kind) {
                case "once" -> send(topic, name, null);
                case "consumer" -> read(name);
                default -> book(name, read(name));
            }
        });
        (kind.equals("once") ? producer : consumer).close();
    }

    private static boolean attempt(Runnable action) {
        try {
            action.run();
            return true;
        } catch (KafkaException | IllegalStateException error) {
            System.out.println(error);
            return false;
        }
    }

    private static void retry(Runnable action) {
        while (!attempt(action)) {
            Thread.yield();
        }
    }

    private static void startProducer() {
        if (producer != null) {
            producer.close(Duration.ZERO);
        }
        producer = new KafkaProducer<>(CONFIG, new StringSerializer(), new StringSerializer());
        if (CONFIG.containsKey("transactional.id")) {
            producer.initTransactions();
        }
    }

    private static void book(String name, ConsumerRecords<String, String> messages) {
        boolean isBooked = messages.isEmpty() || attempt(() -> {
            record("began", "transaction", name);
            producer.beginTransaction();
            messages.forEach(message -> send(settings.get("target").asText(), message.value() + ">" + name, name));
            producer.sendOffsetsToTransaction(messages.nextOffsets(), consumer.groupMetadata());
            record("committing", "transaction", name);
            producer.commitTransaction();
            record("committed", "transaction", name);
        });
        if (isBooked) {
            return;
        }
        if (attempt(producer::abortTransaction)) {
            record("aborted", "transaction", name);
        } else {
            retry(FailoverApplication::startProducer);
        }
        retry(() -> {
            var committed = consumer.committed(consumer.assignment());
            for (var partition : consumer.assignment()) {
                consumer.seek(partition, committed.get(partition) == null ? 0 : committed.get(partition).offset());
            }
        });
    }
}
