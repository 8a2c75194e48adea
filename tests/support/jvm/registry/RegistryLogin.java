import java.io.FileInputStream;
import java.util.HashMap;
import java.util.Properties;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.CachedSchemaRegistryClient;

/** Lists the subjects with a client file, which it passes to Confluent's client as the serializers do. */
public class RegistryLogin {
    public static void main(String[] args) throws Exception {
        var properties = new Properties();
        properties.load(new FileInputStream(args[0]));
        var config = new HashMap<String, Object>();
        properties.forEach((key, value) -> config.put((String) key, value));
        var client = new CachedSchemaRegistryClient(properties.getProperty("schema.registry.url"), 10, config);
        client.getAllSubjects().forEach(System.out::println);
    }
}
