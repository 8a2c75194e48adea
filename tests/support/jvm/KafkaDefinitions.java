import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;

import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.common.errors.RetriableException;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.coordinator.group.GroupConfig;
import org.apache.kafka.server.common.Feature;
import org.apache.kafka.server.common.MetadataVersion;
import org.apache.kafka.server.config.AbstractKafkaConfig;
import org.apache.kafka.server.config.DynamicBrokerConfig;
import org.apache.kafka.server.metrics.ClientMetricsConfigs;
import org.apache.kafka.storage.internals.log.LogConfig;

/** Prints Kafka's error codes, config keys and features for kafka_definitions.py: item, attribute and value. */
public class KafkaDefinitions {
    public static void main(String[] arguments) {
        for (Errors error : Errors.values()) {
            print("error " + error.name(), "code", error.code());
            print("error " + error.name(), "retriable", error.exception() instanceof RetriableException);
        }
        printConfigs("broker", AbstractKafkaConfig.CONFIG_DEF.configKeys());
        printConfigs("topic", LogConfig.configKeys());
        printConfigs("group", GroupConfig.CONFIG_DEF.configKeys());
        printConfigs("client-metrics", ClientMetricsConfigs.configDef().configKeys());
        Map<String, String> updateModes = DynamicBrokerConfig.dynamicConfigUpdateModes();
        for (String name : AbstractKafkaConfig.CONFIG_DEF.names()) {
            print("broker config " + name, "update mode", updateModes.getOrDefault(name, "read-only"));
        }
        for (Feature feature : Feature.PRODUCTION_FEATURES) {
            printFeature(feature.featureName(), feature.minimumProduction(), feature.latestProduction());
        }
        printFeature(
            MetadataVersion.FEATURE_NAME,
            MetadataVersion.MINIMUM_VERSION.featureLevel(),
            MetadataVersion.latestProduction().featureLevel());
    }

    private static void printConfigs(String scope, Map<String, ConfigDef.ConfigKey> keys) {
        keys.forEach((name, key) -> {
            String item = scope + " config " + name;
            print(item, "type", key.type);
            print(item, "default", key.hasDefault() ? format(key.defaultValue) : null);
            print(item, "internal", key.internalConfig);
        });
    }

    private static Object format(Object value) {
        if (value instanceof List<?> list) {
            return list.stream().map(String::valueOf).collect(Collectors.joining(","));
        }
        return value instanceof Class<?> type ? type.getName() : value;
    }

    private static void printFeature(String name, int lowest, int highest) {
        print("feature " + name, "levels", lowest + "-" + highest);
    }

    private static void print(String item, String attribute, Object value) {
        System.out.println(item + "\t" + attribute + "\t" + value);
    }
}
