import java.util.List;
import java.util.concurrent.Callable;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.ParsedSchema;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.avro.AvroSchema;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.CachedSchemaRegistryClient;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.rest.entities.SchemaReference;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.rest.exceptions.RestClientException;
import org.apache.flink.avro.shaded.com.fasterxml.jackson.databind.JsonNode;
import org.apache.flink.avro.shaded.com.fasterxml.jackson.databind.ObjectMapper;

/**
 * Takes an Avro subject through its life cycle with Confluent's client, and fails at the first unexpected response.
 * The argument is the same as that of tests/support/clients/franz/registry.
 */
public class RegistryClient {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static JsonNode scenario;
    private static int calls;

    public static void main(String[] args) throws Exception {
        scenario = JSON.readTree(args[0]);
        String subject = scenario.get("subject").asText();
        String dependency = scenario.at("/first/references/0/subject").asText();

        // References.
        next().register(dependency, parse("dependency"));
        ParsedSchema first = parse("first"), compatible = parse("compatible"), incompatible = parse("incompatible");
        int firstId = next().register(subject, first);
        expect(next().getSchemaBySubjectAndId(subject, firstId), first);
        expect(next().getSchemaMetadata(subject, 1).getSchema(), first.canonicalString());
        expect(next().getId(subject, first, true), firstId);
        expect(next().getId(subject, new AvroSchema(first.rawSchema().toString())), firstId); // as the serializer does
        expect(next().getAllSubjectsById(firstId), List.of(subject));
        expectError(() -> next().deleteSubject(dependency), 42206);

        // Evolution.
        expect(next().testCompatibility(subject, compatible), true);
        int secondId = next().register(subject, compatible);
        expect(next().getSchemas(subject, false, false), List.of(first, compatible));
        expect(next().testCompatibilityVerbose(subject, incompatible).isEmpty(), false);
        expectError(() -> next().register(subject, incompatible), 409);
        expect(next().updateCompatibility(subject, "NONE"), "NONE");
        expect(next().getCompatibility(subject), "NONE");
        next().register(subject, incompatible);
        expect(next().getVersion(subject, incompatible), 3);
        next().deleteCompatibility(subject);

        // Deletion and import.
        expect(next().deleteSchemaVersion(subject, "3"), 3);
        expect(next().getLatestSchemaMetadata(subject).getId(), secondId);
        expect(next().deleteSubject(subject), List.of(1, 2));
        expect(next().deleteSubject(subject, true), List.of(1, 2, 3));
        expectError(() -> next().getSchemaById(secondId), 40403);
        expect(next().setMode("IMPORT", subject), "IMPORT");
        expect(next().register(subject, compatible, 2, secondId), secondId);
    }

    /** Returns a client with an empty cache, for the next URL. */
    private static CachedSchemaRegistryClient next() {
        JsonNode urls = scenario.get("urls");
        return new CachedSchemaRegistryClient(urls.get(calls++ % urls.size()).asText(), 10);
    }

    /** Parses a schema of the scenario, for which the client fetches the references. */
    private static ParsedSchema parse(String name) throws Exception {
        JsonNode schema = scenario.get(name);
        SchemaReference[] references = JSON.treeToValue(schema.withArray("references"), SchemaReference[].class);
        return next().parseSchema("AVRO", schema.get("schema").asText(), List.of(references)).orElseThrow();
    }

    private static void expect(Object actual, Object expected) {
        if (!expected.equals(actual)) {
            throw new AssertionError("got " + actual + ", expected " + expected);
        }
    }

    private static void expectError(Callable<?> call, int code) throws Exception {
        try {
            throw new AssertionError("got " + call.call() + ", expected error " + code);
        } catch (RestClientException error) {
            expect(error.getErrorCode(), code);
        }
    }
}
