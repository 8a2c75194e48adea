import java.time.Duration;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.MapFunction;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.connector.source.util.ratelimit.RateLimiterStrategy;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.datagen.source.DataGeneratorSource;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.runtime.state.FunctionInitializationContext;
import org.apache.flink.runtime.state.FunctionSnapshotContext;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * A Flink job that writes 0, 1, 2 and so on exactly once, with a new transactional id per subtask and checkpoint.
 *
 * <p>Arguments: bootstrap servers and topic. Each byte on stdin fails a task, and the end of stdin stops the JVM.
 */
public class CountingJob {
    private static final AtomicBoolean SHOULD_FAIL = new AtomicBoolean();

    /** Fails on request during a checkpoint, when the sink has flushed records that must never become visible. */
    public static class FailureInjector implements MapFunction<Long, String>, CheckpointedFunction {
        private boolean hasNewRecords;

        @Override
        public String map(Long number) {
            hasNewRecords = true;
            return number.toString();
        }

        @Override
        public void snapshotState(FunctionSnapshotContext context) {
            if (hasNewRecords && SHOULD_FAIL.getAndSet(false)) {
                throw new IllegalStateException("injected failure");
            }
            hasNewRecords = false;
        }

        @Override
        public void initializeState(FunctionInitializationContext context) {
            context.getRestoredCheckpointId().ifPresent(id -> System.out.println("restored checkpoint " + id));
        }
    }

    public static void main(String[] args) throws Exception {
        var environment = StreamExecutionEnvironment.createLocalEnvironment(2, Configuration.fromMap(Map.of(
                "execution.checkpointing.interval", "200 ms",
                "restart-strategy.type", "fixed-delay",
                "restart-strategy.fixed-delay.attempts", "5",
                "jobmanager.bind-host", "127.0.0.1",
                "taskmanager.bind-host", "127.0.0.1",
                "rest.bind-address", "127.0.0.1")));
        var source = new DataGeneratorSource<Long>(
                number -> number, Long.MAX_VALUE, RateLimiterStrategy.perCheckpoint(10), Types.LONG);
        var sink = KafkaSink.<String>builder()
                .setBootstrapServers(args[0])
                .setRecordSerializer(KafkaRecordSerializationSchema.builder()
                        .setTopic(args[1])
                        .setValueSerializationSchema(new SimpleStringSchema())
                        .build())
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix("counting")
                // Flink's default of an hour exceeds the default of transaction.max.timeout.ms.
                .setProperty("transaction.timeout.ms", Long.toString(Duration.ofMinutes(15).toMillis()))
                .build();
        environment.fromSource(source, WatermarkStrategy.noWatermarks(), "numbers").setParallelism(1)
                .map(new FailureInjector())
                .sinkTo(sink);
        environment.executeAsync().getJobExecutionResult().whenComplete((result, failure) -> {
            failure.printStackTrace();
            System.exit(1);
        });
        while (System.in.read() >= 0) {
            SHOULD_FAIL.set(true);
        }
        Runtime.getRuntime().halt(0);
    }
}
