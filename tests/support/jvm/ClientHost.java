import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndTimestamp;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.Metric;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Runs Java consumers and producers in one JVM, each on its own thread.
 *
 * Each line on standard input is a tab-separated command: request id, operation, client name, arguments.
 * On completion, prints "response ID ok|failed TEXT". For each consumed record, immediately prints
 * "record NAME PARTITION OFFSET MICROSECONDS VALUE", with the time at which poll returned it.
 */
public class ClientHost {
    private static final Map<String, Client> CLIENTS = new HashMap<>();

    /** A thread with exclusive access to one client. */
    private abstract static class Client extends Thread {
        final BlockingQueue<Runnable> tasks = new LinkedBlockingQueue<>();
        /** Cleared by the main thread to stop waiting for an assignment, so that the queued close can run. */
        volatile boolean isActive = true;
        boolean isClosed;

        Client(String name) {
            super(name);
            setDaemon(true);
        }

        abstract String execute(String[] fields) throws Exception;
    }

    private static class Consumer extends Client {
        private final KafkaConsumer<String, String> consumer;
        private boolean isPolling;

        Consumer(String name, Properties settings) {
            super(name);
            consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        }

        @Override
        public void run() {
            while (!isClosed) {
                Runnable task;
                try {
                    task = isPolling ? tasks.poll() : tasks.poll(10, TimeUnit.MILLISECONDS);
                } catch (InterruptedException interrupted) {
                    return;
                }
                if (task != null) {
                    task.run();
                } else if (isPolling) {
                    poll(100);
                }
            }
        }

        private void poll(long waitMs) {
            Iterable<ConsumerRecord<String, String>> records = consumer.poll(Duration.ofMillis(waitMs));
            long now = micros();
            for (ConsumerRecord<String, String> record : records) {
                printFields("record", getName(), record.partition(), record.offset(), now, record.value());
            }
        }

        @Override
        String execute(String[] fields) throws Exception {
            switch (fields[1]) {
                case "start": return start(fields[3], fields[4]);
                case "state": return state();
                case "find": return find(fields[3], Integer.parseInt(fields[4]), Long.parseLong(fields[5]));
                default: throw new IllegalArgumentException(fields[1]);
            }
        }

        /** Starts consuming. The position is GROUP (subscribe), BEGINNING, END or a timestamp. */
        private String start(String topic, String position) {
            long startMicros = micros();
            isPolling = true;
            if (position.equals("GROUP")) {
                consumer.subscribe(List.of(topic));
                while (consumer.assignment().isEmpty() && isActive) {
                    poll(50);
                }
            } else {
                List<TopicPartition> all = consumer.partitionsFor(topic).stream()
                    .map(info -> new TopicPartition(topic, info.partition())).collect(Collectors.toList());
                consumer.assign(all);
                if (position.equals("BEGINNING")) {
                    consumer.seekToBeginning(all);
                } else if (position.equals("END")) {
                    consumer.seekToEnd(all);
                } else {
                    long time = Long.parseLong(position);
                    Map<TopicPartition, Long> timestamps = all.stream().collect(Collectors.toMap(tp -> tp, tp -> time));
                    for (Map.Entry<TopicPartition, OffsetAndTimestamp> found : consumer.offsetsForTimes(timestamps).entrySet()) {
                        if (found.getValue() == null) {
                            consumer.seekToEnd(Set.of(found.getKey()));
                        } else {
                            consumer.seek(found.getKey(), found.getValue().offset());
                        }
                    }
                }
            }
            String positions = consumer.assignment().stream()
                .map(tp -> tp.partition() + "=" + consumer.position(tp)).collect(Collectors.joining(","));
            return startMicros + " " + micros() + " " + positions;
        }

        /** Returns each partition's position, end offset and client-side lag. */
        private String state() {
            List<String> states = new ArrayList<>();
            for (TopicPartition tp : consumer.assignment()) {
                // Read the lag first: endOffsets overwrites the client's cached high watermark.
                long lag = consumer.currentLag(tp).orElse(-1);
                long end = consumer.endOffsets(Set.of(tp)).get(tp);
                states.add(tp.partition() + "=" + consumer.position(tp) + "/" + end + "/" + lag);
            }
            return String.join(",", states);
        }

        private String find(String topic, int partition, long time) {
            TopicPartition tp = new TopicPartition(topic, partition);
            return Long.toString(consumer.offsetsForTimes(Map.of(tp, time)).get(tp).offset());
        }
    }

    private static class Producer extends Client {
        private final KafkaProducer<String, String> producer;

        Producer(String name, Properties settings) {
            super(name);
            producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        }

        @Override
        public void run() {
            try {
                while (!isClosed) {
                    tasks.take().run();
                }
            } catch (InterruptedException interrupted) {
                producer.close(Duration.ZERO);
            }
        }

        @Override
        String execute(String[] fields) throws Exception {
            switch (fields[1]) {
                case "init": producer.initTransactions(); return "";
                case "begin": producer.beginTransaction(); return "";
                case "commit": producer.commitTransaction(); return "";
                case "abort": producer.abortTransaction(); return "";
                case "send": return send(fields[3], Integer.parseInt(fields[4]), Long.parseLong(fields[5]), fields[6]);
                case "sendAll": return sendAll(fields[3], Integer.parseInt(fields[4]), fields[5].split(","));
                case "retries": return Long.toString(retries());
                default: throw new IllegalArgumentException(fields[1]);
            }
        }

        private String send(String topic, int partition, long time, String value) throws Exception {
            return Long.toString(producer.send(new ProducerRecord<>(topic, partition, time, null, value)).get().offset());
        }

        /** Sends all records asynchronously, then waits for the acknowledgements. */
        private String sendAll(String topic, int partition, String[] times) throws Exception {
            List<Future<RecordMetadata>> sent = new ArrayList<>();
            for (String time : times) {
                sent.add(producer.send(new ProducerRecord<>(topic, partition, Long.parseLong(time), null, time)));
            }
            for (Future<RecordMetadata> future : sent) {
                future.get();
            }
            return "";
        }

        private long retries() {
            return producer.metrics().values().stream()
                .filter(metric -> metric.metricName().name().equals("record-retry-total"))
                .filter(metric -> metric.metricName().group().equals("producer-metrics"))
                .map(Metric::metricValue).mapToLong(value -> ((Double) value).longValue()).sum();
        }
    }

    public static void main(String[] unused) throws Exception {
        BufferedReader commands = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = commands.readLine(); line != null; line = commands.readLine()) {
            String[] fields = line.split("\t", -1);
            try {
                dispatch(fields);
            } catch (Exception failure) {
                fail(fields[0], failure);
            }
        }
        Runtime.getRuntime().halt(0);
    }

    private static void dispatch(String[] fields) {
        String name = fields[2];
        switch (fields[1]) {
            case "consumer":
            case "producer":
                Properties settings = settings(fields);
                Client client = fields[1].equals("consumer") ? new Consumer(name, settings) : new Producer(name, settings);
                CLIENTS.put(name, client);
                client.start();
                printFields("response", fields[0], "ok", "");
                break;
            case "property":
                System.setProperty(name, fields[3]);
                printFields("response", fields[0], "ok", "");
                break;
            case "close":
                Client closed = CLIENTS.remove(name);
                closed.isActive = false;
                closed.tasks.add(() -> run(fields[0], () -> close(closed)));
                break;
            default:
                Client target = CLIENTS.get(name);
                target.tasks.add(() -> run(fields[0], () -> target.execute(fields)));
        }
    }

    private static String close(Client client) {
        client.isClosed = true;
        if (client instanceof Consumer) {
            ((Consumer) client).consumer.close();
        } else {
            ((Producer) client).producer.close();
        }
        return "";
    }

    private static void run(String requestId, Callable<String> task) {
        try {
            printFields("response", requestId, "ok", task.call());
        } catch (ExecutionException failure) {
            fail(requestId, failure.getCause());
        } catch (Exception failure) {
            fail(requestId, failure);
        }
    }

    private static void fail(String requestId, Throwable failure) {
        printFields("response", requestId, "failed", failure.getClass().getSimpleName() + ": " + failure.getMessage());
    }

    private static Properties settings(String[] fields) {
        Properties settings = new Properties();
        Arrays.stream(fields).skip(3).map(field -> field.split("=", 2)).forEach(pair -> settings.put(pair[0], pair[1]));
        return settings;
    }

    private static long micros() {
        Instant now = Instant.now();
        return now.getEpochSecond() * 1_000_000 + now.getNano() / 1_000;
    }

    private static synchronized void printFields(Object... fields) {
        System.out.println(Arrays.stream(fields).map(field -> String.valueOf(field).replaceAll("[\t\r\n]", " "))
            .collect(Collectors.joining("\t")));
    }
}
