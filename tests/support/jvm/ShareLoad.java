import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.ToLongFunction;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * The Java client of tests/bench/share.py. One JVM serves all measurements, so that it stays warm.
 *
 * Each input line gets one line of JSON:
 * "open COUNT TOPIC KEY=VALUE..." creates consumers, "close" closes them, and a number consumes for that many seconds.
 */
public class ShareLoad {
    private static final ExecutorService THREADS = Executors.newCachedThreadPool();
    private static final List<KafkaShareConsumer<byte[], byte[]>> CONSUMERS = new ArrayList<>();

    public static void main(String[] arguments) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in));
        try {
            for (String line; (line = input.readLine()) != null; ) {
                String[] words = line.split(" ");
                System.out.println(switch (words[0]) {
                    case "open" -> open(words);
                    case "close" -> close();
                    default -> consume(Double.parseDouble(line));
                });
            }
        } catch (Exception failure) {
            failure.printStackTrace();
        }
        System.exit(1);
    }

    private static String open(String[] words) {
        Map<String, Object> settings = new HashMap<>();
        for (String word : List.of(words).subList(3, words.length)) {
            settings.put(word.split("=")[0], word.split("=")[1]);
        }
        for (int index = 0; index < Integer.parseInt(words[1]); index++) {
            CONSUMERS.add(new KafkaShareConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer()));
            CONSUMERS.get(index).subscribe(List.of(words[2]));
        }
        return "{}";
    }

    private static String close() throws Exception {
        runEach(consumer -> {
            consumer.close(Duration.ofSeconds(2));
            return 0;
        });
        CONSUMERS.clear();
        return "{}";
    }

    /** Each poll accepts the records of the previous one. The reported time ends with the last record. */
    private static String consume(double seconds) throws Exception {
        long startNs = System.nanoTime(), endNs = startNs + (long) (seconds * 1e9);
        var lastRecordNs = new AtomicLong(startNs);
        List<Long> counts = runEach(consumer -> {
            long total = 0;
            for (long remainingNs; (remainingNs = endNs - System.nanoTime()) > 0; ) {
                int count = consumer.poll(Duration.ofNanos(remainingNs)).count();
                if (count > 0) {
                    total += count;
                    lastRecordNs.set(System.nanoTime());
                }
            }
            return total;
        });
        long records = counts.stream().mapToLong(Long::longValue).sum();
        long active = counts.stream().filter(count -> count > 0).count();
        double elapsed = (lastRecordNs.get() - startNs) / 1e9;
        return "{\"records\": " + records + ", \"seconds\": " + elapsed + ", \"active\": " + active + "}";
    }

    private static List<Long> runEach(ToLongFunction<KafkaShareConsumer<byte[], byte[]>> action) throws Exception {
        List<Callable<Long>> calls = new ArrayList<>();
        CONSUMERS.forEach(consumer -> calls.add(() -> action.applyAsLong(consumer)));
        List<Long> results = new ArrayList<>();
        for (var future : THREADS.invokeAll(calls)) {
            results.add(future.get());
        }
        return results;
    }
}
