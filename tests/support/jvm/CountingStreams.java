import java.time.Duration;
import java.util.Properties;
import java.util.stream.Collectors;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Bytes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.KeyQueryMetadata;
import org.apache.kafka.streams.StoreQueryParameters;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.JoinWindows;
import org.apache.kafka.streams.kstream.Joined;
import org.apache.kafka.streams.kstream.KStream;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.Produced;
import org.apache.kafka.streams.kstream.StreamJoined;
import org.apache.kafka.streams.state.KeyValueStore;
import org.apache.kafka.streams.state.QueryableStoreTypes;

/**
 * Counts and sums numbers by last digit, exactly once.
 * Arguments: BOOTSTRAP APPLICATION SOURCE TARGET STATE-DIRECTORY [KEY=VALUE ...].
 *
 * Exercises a repartition topic and a state store changelog. Prints each KafkaStreams state transition.
 *
 * With joins=true, a number counts only if SOURCE-copies has a record with the number as its key (a windowed join), and
 * the table SOURCE-digits has its last digit (a stream-table join). With application.server, the program prints the
 * results of interactive queries whenever they change.
 */
public class CountingStreams {
    public static void main(String[] arguments) throws InterruptedException {
        Properties settings = new Properties();
        settings.put(StreamsConfig.BOOTSTRAP_SERVERS_CONFIG, arguments[0]);
        settings.put(StreamsConfig.APPLICATION_ID_CONFIG, arguments[1]);
        settings.put(StreamsConfig.STATE_DIR_CONFIG, arguments[4]);
        settings.put(StreamsConfig.PROCESSING_GUARANTEE_CONFIG, StreamsConfig.EXACTLY_ONCE_V2);
        settings.put(StreamsConfig.COMMIT_INTERVAL_MS_CONFIG, 100);
        settings.put(StreamsConfig.REPLICATION_FACTOR_CONFIG, 1);
        // Disable caching so that every input record emits an update.
        settings.put(StreamsConfig.STATESTORE_CACHE_MAX_BYTES_CONFIG, 0);
        settings.put(StreamsConfig.consumerPrefix("auto.offset.reset"), "earliest");
        settings.put(StreamsConfig.consumerPrefix("session.timeout.ms"), 6000);
        settings.put(StreamsConfig.consumerPrefix("heartbeat.interval.ms"), 500);
        // Small polls spread the input over many transactions.
        settings.put(StreamsConfig.consumerPrefix("max.poll.records"), 50);
        for (int index = 5; index < arguments.length; index++) {
            String[] pair = arguments[index].split("=", 2);
            settings.put(pair[0], pair[1]);
        }

        StreamsBuilder builder = new StreamsBuilder();
        Consumed<String, String> strings = Consumed.with(Serdes.String(), Serdes.String());
        KStream<String, String> numbers = builder.stream(arguments[2], strings);
        if ("true".equals(settings.remove("joins"))) {
            numbers = numbers.selectKey((key, number) -> number)
                .join(
                    builder.stream(arguments[2] + "-copies", strings),
                    (number, copy) -> number,
                    JoinWindows.ofTimeDifferenceAndGrace(Duration.ofHours(1), Duration.ofHours(1)),
                    StreamJoined.with(Serdes.String(), Serdes.String(), Serdes.String()))
                .selectKey(CountingStreams::lastDigit)
                .join(
                    builder.table(arguments[2] + "-digits", strings),
                    (number, row) -> number,
                    Joined.with(Serdes.String(), Serdes.String(), Serdes.String()));
        } else {
            numbers = numbers.selectKey(CountingStreams::lastDigit);
        }
        numbers
            .groupByKey(Grouped.<String, String>as("digits").withKeySerde(Serdes.String()).withValueSerde(Serdes.String()))
            .aggregate(
                () -> "0 0",
                (digit, value, sum) -> {
                    String[] parts = sum.split(" ");
                    return (Long.parseLong(parts[0]) + 1) + " " + (Long.parseLong(parts[1]) + Long.parseLong(value));
                },
                Materialized.<String, String, KeyValueStore<Bytes, byte[]>>as("sums")
                    .withKeySerde(Serdes.String()).withValueSerde(Serdes.String()))
            .toStream()
            .to(arguments[3], Produced.with(Serdes.String(), Serdes.String()));

        KafkaStreams streams = new KafkaStreams(builder.build(), settings);
        streams.setUncaughtExceptionHandler(failure -> {
            failure.printStackTrace();
            return StreamThreadExceptionResponse.REPLACE_THREAD;
        });
        streams.setStateListener((now, before) -> System.out.println("state " + now));
        Runtime.getRuntime().addShutdownHook(new Thread(() -> streams.close(Duration.ofSeconds(30))));
        streams.start();

        for (String printed = ""; settings.containsKey(StreamsConfig.APPLICATION_SERVER_CONFIG); Thread.sleep(200)) {
            String line = "queries";
            for (int digit = 0; digit < 10; digit++) {
                line += ";" + query(streams, String.valueOf(digit));
            }
            if (!line.equals(printed)) {
                System.out.println(line);
                printed = line;
            }
        }
    }

    private static String lastDigit(String key, String number) {
        return number.substring(number.length() - 1);
    }

    /** Returns the ports of the active and standby hosts of a key, and its value in this instance, separated by commas. */
    private static String query(KafkaStreams streams, String digit) {
        try {
            KeyQueryMetadata metadata = streams.queryMetadataForKey("sums", digit, Serdes.String().serializer());
            String standbys = metadata.standbyHosts().stream()
                .map(host -> String.valueOf(host.port())).sorted().collect(Collectors.joining(" "));
            return metadata.activeHost().port() + "," + standbys + "," + readLocally(streams, digit, metadata.partition());
        } catch (RuntimeException unavailable) {
            return ",,";
        }
    }

    private static String readLocally(KafkaStreams streams, String digit, int partition) {
        try {
            var store = StoreQueryParameters.fromNameAndType("sums", QueryableStoreTypes.<String, String>keyValueStore());
            return streams.store(store.withPartition(partition).enableStaleStores()).get(digit);
        } catch (RuntimeException unavailable) {
            return null;
        }
    }
}
