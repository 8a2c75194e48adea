import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.FileReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.List;
import java.util.Properties;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The Java counterpart of tests/support/clients/failover_application.py. Its settings are in app.properties. */
public class FailoverApplication {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final Properties CONFIG = new Properties();
    private static JsonNode options, settings;
    private static String incarnation, topic;
    private static PrintStream journal;
    private static KafkaProducer<String, String> producer;
    private static KafkaConsumer<String, String> consumer;

    public static void main(String[] arguments) throws Exception {
        String kind = arguments[0];
        options = JSON.readTree(arguments[1]);
        settings = options.get("settings");
        incarnation = options.get("incarnation").asText();
        topic = options.get("topics").fieldNames().next();
        journal = new PrintStream(options.get("journal").asText());
        record("producer", "name", incarnation, "may_repeat", false);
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
        Thread input = new Thread(() -> new Scanner(System.in).hasNext());
        input.setDaemon(true);
        input.start();
        for (int count = 0; input.isAlive(); count++) {
            String name = incarnation + "/" + count;
            switch (kind) {
                case "once" -> send(topic, name, null);
                case "consumer" -> read(name);
                default -> book(name, read(name));
            }
            Thread.sleep((long) (Math.random() * settings.get("max_sleep_s").asDouble() * 1000));
        }
        (kind.equals("once") ? producer : consumer).close();
    }

    private static void record(String event, Object... fields) {
        var entry = JSON.createObjectNode().put("event", event).putNull("at");
        for (int index = 0; index < fields.length; index += 2) {
            entry.putPOJO((String) fields[index], fields[index + 1]);
        }
        journal.println(entry);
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

    private static void send(String target, String value, String transaction) {
        int partition = (int) (Math.random() * options.get("topics").get(topic).asInt());
        record("writing", "producer", incarnation, "partition", List.of(target, partition), "value", value,
            "transaction", transaction);
        producer.send(new ProducerRecord<>(target, partition, null, value), (metadata, error) -> {
            if (error != null) {
                System.out.println(error);
            } else {
                record("written", "value", value, "offset", metadata.hasOffset() ? metadata.offset() : null);
            }
        });
    }

    private static ConsumerRecords<String, String> read(String name) {
        var messages = consumer.poll(Duration.ofMillis(200));
        for (var message : messages) {
            String session = name + "/" + message.partition();
            record("session", "name", session, "partition", List.of(topic, message.partition()), "is_committed", true);
            record("read", "session", session, "offset", message.offset(), "value", message.value());
        }
        return messages;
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
