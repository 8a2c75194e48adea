import static org.junit.jupiter.api.Assertions.assertEquals;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.Collections;
import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/**
 * A producer retries when a response is lost. Only an idempotent producer avoids writing the record twice.
 * Start {@code odradek dev}, then run {@code mvn test}.
 */
class LostResponseTest {
    static final String CONTROL_URL = System.getenv().getOrDefault("ODRADEK_CONTROL_URL", "http://127.0.0.1:9405");
    static final HttpClient HTTP = HttpClient.newHttpClient();

    @ParameterizedTest(name = "enable.idempotence={0}")
    @CsvSource({"false, 2", "true, 1"})
    void retryAfterLostResponse(boolean idempotence, int expectedCopies) throws Exception {
        var broker = control("POST", "/reset", "");
        control("POST", "/topics", """
            {"name": "payments"}""");
        // The broker appends the record, then closes the connection instead of acknowledging it.
        var fault = control("POST", "/faults", """
            {"type": "drop_response", "api": "Produce", "topic": "payments", "times": 1}""");

        Map<String, Object> config = Map.of(
            "bootstrap.servers", broker.get("bootstrap_servers").getAsString(),
            "enable.idempotence", idempotence);
        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            producer.send(new ProducerRecord<>("payments", "pay")).get();
        }

        assertEquals(1, control("GET", "/faults/" + fault.get("id"), "").get("count").getAsInt());
        var records = control("GET", "/topics/payments/records", "").getAsJsonArray("records").asList();
        var values = records.stream().map(record -> record.getAsJsonObject().get("value").getAsString()).toList();
        assertEquals(Collections.nCopies(expectedCopies, "pay"), values);
    }

    static JsonObject control(String method, String path, String body) throws Exception {
        var request = HttpRequest.newBuilder(URI.create(CONTROL_URL + path))
            .method(method, BodyPublishers.ofString(body))
            .build();
        var response = HTTP.send(request, BodyHandlers.ofString());
        assertEquals(200, response.statusCode(), response.body());
        return JsonParser.parseString(response.body()).getAsJsonObject();
    }
}
