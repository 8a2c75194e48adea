import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.PrintStream;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.function.Consumer;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * The Java counterpart of tests/support/checkers/history/actor.py, with the same arguments and journal events.
 *
 * Its kinds are once, consumer and transform, and it uses one topic.
 */
public class Actor {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static PrintStream journal;
    static JsonNode options, settings;
    static String incarnation, topic;
    static KafkaProducer<String, String> producer;
    static KafkaConsumer<String, String> consumer;
    static Consumer<Exception> onSendError = Actor::fail;
    static boolean mayOmitOffset;

    public static void main(String[] arguments) throws Exception {
        start(arguments[1]);
        switch (arguments[0]) {
            case "once" -> {
                startProducer(Map.of());
                repeat(name -> send(topic, name, null));
                producer.flush();
            }
            case "consumer" -> {
                subscribe(Map.of("group.protocol", "consumer", "auto.commit.interval.ms", 300));
                repeat(Actor::read);
            }
            case "transform" -> {
                startProducer(Map.of(
                    "transactional.id", options.get("name").asText(),
                    "transaction.timeout.ms", settings.get("transaction_timeout_ms").asInt(),
                    "max.block.ms", Integer.MAX_VALUE));
                producer.initTransactions();
                subscribe(Map.of(
                    "enable.auto.commit", false, "max.poll.records", settings.get("max_transaction_records").asInt()));
                repeat(Actor::transform);
            }
        }
    }

    static void start(String json) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        options = JSON.readTree(json);
        settings = options.get("settings");
        incarnation = options.get("incarnation").asText();
        topic = options.get("topics").fieldNames().next();
        journal = new PrintStream(options.get("journal").asText());
        record("producer", "name", incarnation, "may_repeat", false);
    }

    private static void fail(Throwable error) {
        error.printStackTrace();
        System.exit(1);
    }

    static void record(String event, Object... fields) {
        var entry = JSON.createObjectNode().put("event", event).putNull("at");
        for (int index = 0; index < fields.length; index += 2) {
            entry.putPOJO((String) fields[index], fields[index + 1]);
        }
        journal.println(entry);
    }

    private static Map<String, Object> configure(Map<String, Object> overrides) {
        var config = new HashMap<>(overrides);
        config.put("bootstrap.servers", options.get("bootstrap").asText());
        config.put("reconnect.backoff.max.ms", 200);
        return config;
    }

    private static void startProducer(Map<String, Object> overrides) {
        producer = new KafkaProducer<>(configure(overrides), new StringSerializer(), new StringSerializer());
    }

    private static void subscribe(Map<String, Object> overrides) {
        var config = configure(overrides);
        config.put("group.id", settings.get("group").asText());
        config.put("isolation.level", "read_committed");
        config.put("auto.offset.reset", "earliest");
        consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
    }

    /** Call step with a new name until stdin closes. */
    static void repeat(Consumer<String> step) throws InterruptedException {
        Thread input = new Thread(() -> new Scanner(System.in).hasNext());
        input.start();
        for (int count = 0; input.isAlive(); count++) {
            step.accept(incarnation + "/" + count);
            Thread.sleep((long) (Math.random() * settings.get("max_sleep_s").asDouble() * 1000));
        }
    }

    static void send(String target, String value, String transaction) {
        int partition = (int) (Math.random() * options.get("topics").get(topic).asInt());
        record("writing", "producer", incarnation, "partition", List.of(target, partition), "value", value,
            "transaction", transaction);
        producer.send(new ProducerRecord<>(target, partition, null, value), (metadata, error) -> {
            if (error != null) {
                onSendError.accept(error);
            } else {
                Long offset = mayOmitOffset && !metadata.hasOffset() ? null : metadata.offset();
                record("written", "value", value, "offset", offset);
            }
        });
    }

    /** Journal each poll as its own sessions. */
    static ConsumerRecords<String, String> read(String name) {
        var messages = consumer.poll(Duration.ofMillis(200));
        for (var message : messages) {
            String session = name + "/" + message.partition();
            record("session", "name", session, "partition", List.of(topic, message.partition()), "is_committed", true);
            record("read", "session", session, "offset", message.offset(), "value", message.value());
        }
        return messages;
    }

    private static void transform(String name) {
        var messages = read(name);
        if (messages.isEmpty()) {
            return;
        }
        record("began", "transaction", name);
        producer.beginTransaction();
        messages.forEach(message -> send(settings.get("target").asText(), message.value() + ">" + name, name));
        producer.flush();
        try {
            producer.sendOffsetsToTransaction(messages.nextOffsets(), consumer.groupMetadata());
        } catch (CommitFailedException rebalanced) {
            producer.abortTransaction();
            record("aborted", "transaction", name);
            messages.partitions().forEach(each -> consumer.seek(each, messages.records(each).get(0).offset()));
            return;
        }
        record("committing", "transaction", name);
        producer.commitTransaction();
        record("committed", "transaction", name);
    }
}
