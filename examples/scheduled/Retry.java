import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.errors.TopicExistsException;
import org.apache.kafka.common.errors.WakeupException;
import org.apache.kafka.common.header.Header;
import org.apache.kafka.common.serialization.*;

/** Processes orders, retrying failures with backoff before sending them to a dead-letter topic. */
public class Retry {
    static final String TOPIC = "orders", DEAD = TOPIC + ".dead";

    public static void main(String[] arguments) throws Exception {
        String bootstrap = arguments.length > 0 ? arguments[0] : "127.0.0.1:9092";
        String delays = arguments.length > 1 ? arguments[1] : "10,60,600";
        long[] delaysMs = Arrays.stream(delays.split(",")).mapToLong(text -> (long) (Double.parseDouble(text) * 1000)).toArray();
        List<String> topics = new ArrayList<>(List.of(TOPIC));
        for (int n = 1; n <= delaysMs.length; n++) {
            topics.add(TOPIC + ".retry." + n);
        }
        createMissing(bootstrap, List.of(TOPIC, DEAD), Map.of());
        createMissing(bootstrap, topics.subList(1, topics.size()), Map.of("delivery.mode", "scheduled"));

        // The transactional ID must be unique per process and stable across restarts.
        Map<String, Object> producerConfig = Map.of("bootstrap.servers", bootstrap, "transactional.id", TOPIC + "-worker-1");
        Map<String, Object> consumerConfig = Map.of(
            "bootstrap.servers", bootstrap, "group.id", TOPIC + "-worker", "auto.offset.reset", "earliest",
            "enable.auto.commit", "false", "isolation.level", "read_committed");
        var producer = new KafkaProducer<>(producerConfig, new StringSerializer(), new StringSerializer());
        var consumer = new KafkaConsumer<>(consumerConfig, new StringDeserializer(), new StringDeserializer());
        // On Ctrl-C or SIGTERM, interrupt the poll so that the consumer closes and leaves the group.
        Thread main = Thread.currentThread();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            consumer.wakeup();
            try {
                main.join();
            } catch (InterruptedException ignored) {
            }
        }));
        try (producer; consumer) {
            producer.initTransactions();
            consumer.subscribe(topics);
            while (true) {
                var records = consumer.poll(Duration.ofMillis(500));
                if (records.isEmpty()) {
                    continue;
                }
                // Retries and offsets are committed atomically. If the process fails,
                // its replacement aborts the transaction and reprocesses the records.
                producer.beginTransaction();
                for (var record : records) {
                    try {
                        handle(record);
                    } catch (RuntimeException failure) {
                        producer.send(next(record, failure.getMessage(), delaysMs), Retry::report);
                    }
                }
                producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                producer.commitTransaction();
            }
        } catch (WakeupException stop) {
            // shutdown requested
        }
    }

    /** Replace with your handler. The order `fails=2` fails twice. */
    static void handle(ConsumerRecord<String, String> record) {
        int attempt = attemptOf(record);
        if (record.value().startsWith("fails=") && attempt <= Integer.parseInt(record.value().substring(6))) {
            throw new IllegalStateException("the warehouse is closed");
        }
        System.out.println(record.value() + " is done with attempt " + attempt);
    }

    /** Builds the record for the next retry topic, or for the dead-letter topic. */
    static ProducerRecord<String, String> next(ConsumerRecord<String, String> record, String reason, long[] delaysMs) {
        int attempt = attemptOf(record);
        boolean isLast = attempt > delaysMs.length;
        String topic = isLast ? DEAD : TOPIC + ".retry." + attempt;
        Long due = isLast ? null : System.currentTimeMillis() + delaysMs[attempt - 1];
        var next = new ProducerRecord<>(topic, null, due, record.key(), record.value());
        next.headers().add("attempt", Integer.toString(attempt + 1).getBytes(StandardCharsets.UTF_8));
        next.headers().add("reason", reason.getBytes(StandardCharsets.UTF_8));
        return next;
    }

    /** Logs a failed send, which also fails the commit. */
    static void report(RecordMetadata sent, Exception failure) {
        if (failure != null) {
            System.err.println("not sent: " + failure);
        }
    }

    static int attemptOf(ConsumerRecord<String, String> record) {
        Header attempt = record.headers().lastHeader("attempt");
        return attempt == null ? 1 : Integer.parseInt(new String(attempt.value(), StandardCharsets.UTF_8));
    }

    /** Create topics explicitly, because auto-created topics are not scheduled. */
    static void createMissing(String bootstrap, List<String> topics, Map<String, String> configs) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", bootstrap))) {
            Set<String> existing = admin.listTopics().names().get();
            var created = admin.createTopics(topics.stream().filter(topic -> !existing.contains(topic))
                .map(topic -> new NewTopic(topic, 3, (short) 1).configs(configs)).toList());
            for (var each : created.values().values()) {
                try {
                    each.get();
                } catch (ExecutionException failure) {
                    if (!(failure.getCause() instanceof TopicExistsException)) { // another instance may have created it
                        throw failure;
                    }
                }
            }
        }
    }
}
