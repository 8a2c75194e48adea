import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.TopicExistsException;
import org.apache.kafka.common.errors.WakeupException;
import org.apache.kafka.common.serialization.*;

/** Cancels orders that are not paid before their deadline. */
public class Deadline {
    static final String PAID = "orders.paid", DUE = "orders.due";

    final KafkaProducer<String, String> producer;
    final KafkaConsumer<String, String> due, payments;
    final Set<String> paid = new HashSet<>();

    Deadline(String bootstrap) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", bootstrap))) {
            Set<String> existing = admin.listTopics().names().get();
            var wanted = List.of(
                new NewTopic(PAID, 3, (short) 1),
                new NewTopic(DUE, 3, (short) 1).configs(Map.of("delivery.mode", "scheduled")));
            var created = admin.createTopics(wanted.stream().filter(topic -> !existing.contains(topic.name())).toList());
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
        Map<String, Object> client = Map.of(
            "bootstrap.servers", bootstrap, "auto.offset.reset", "earliest", "enable.auto.commit", "false");
        Map<String, Object> member = new HashMap<>(client);
        member.put("group.id", "orders-deadlines");
        producer = new KafkaProducer<>(Map.of("bootstrap.servers", bootstrap), new StringSerializer(), new StringSerializer());
        due = new KafkaConsumer<>(member, new StringDeserializer(), new StringDeserializer());
        due.subscribe(List.of(DUE));
        // Rebuild the set of paid orders from the start of the topic.
        payments = new KafkaConsumer<>(client, new StringDeserializer(), new StringDeserializer());
        payments.assign(payments.partitionsFor(PAID).stream().map(row -> new TopicPartition(PAID, row.partition())).toList());
    }

    void place(String order, long limitMs) throws Exception {
        long dueMs = System.currentTimeMillis() + limitMs;
        producer.send(new ProducerRecord<>(DUE, null, dueMs, order, "")).get();
    }

    void pay(String order) throws Exception {
        producer.send(new ProducerRecord<>(PAID, order, "")).get();
    }

    void step() {
        var records = due.poll(Duration.ofMillis(500));
        if (records.isEmpty()) {
            return;
        }
        readPayments(); // deadlines are never early, so this includes every timely payment
        for (var record : records) {
            if (paid.contains(record.key())) {
                System.out.println(record.key() + " was paid in time");
            } else {
                cancel(record.key());
            }
        }
        due.commitSync(); // commit last: a crash may repeat a cancellation but cannot skip one
    }

    void readPayments() {
        var ends = payments.endOffsets(payments.assignment());
        while (ends.entrySet().stream().anyMatch(end -> payments.position(end.getKey()) < end.getValue())) {
            payments.poll(Duration.ofMillis(500)).forEach(record -> paid.add(record.key()));
        }
    }

    /** Replace with your handler, which must be idempotent. */
    void cancel(String order) {
        System.out.println(order + " is cancelled");
    }

    public static void main(String[] arguments) throws Exception {
        String bootstrap = arguments.length > 0 ? arguments[0] : "127.0.0.1:9092";
        long limitMs = (long) ((arguments.length > 1 ? Double.parseDouble(arguments[1]) : 1800) * 1000);
        Deadline shop = new Deadline(bootstrap);
        shop.place("order-1", limitMs);
        shop.place("order-2", limitMs);
        shop.pay("order-2");
        // On Ctrl-C or SIGTERM, interrupt the poll so that the consumer closes and leaves the group.
        Thread main = Thread.currentThread();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            shop.due.wakeup();
            try {
                main.join();
            } catch (InterruptedException ignored) {
            }
        }));
        try (shop.producer; shop.due; shop.payments) {
            while (true) {
                shop.step();
            }
        } catch (WakeupException stop) {
            // shutdown requested
        }
    }
}
