import java.math.BigDecimal;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.Map;
import org.apache.flink.avro.shaded.org.apache.avro.Schema;
import org.apache.flink.avro.shaded.org.apache.avro.generic.GenericData;
import org.apache.flink.avro.shaded.org.apache.avro.generic.GenericRecordBuilder;
import org.apache.flink.formats.avro.registry.confluent.ConfluentRegistryAvroSerializationSchema;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Produces three orders with Flink's serializer, which uses Apache Avro and Confluent's registry client.
 * The arguments are the bootstrap servers, the registry's URL, its "user:password" and the topic.
 */
public class AvroRecords {
    private static final Schema ORDER = new Schema.Parser().parse("""
        {"type": "record", "name": "Order", "namespace": "com.example", "fields": [
          {"name": "id", "type": "long"},
          {"name": "note", "type": ["null", {"type": "string", "avro.java.string": "String"}], "default": null},
          {"name": "status", "type": {"type": "enum", "name": "Status", "symbols": ["NEW", "PAID"]}},
          {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}},
          {"name": "tags", "type": {"type": "array", "items": "string"}},
          {"name": "counts", "type": {"type": "map", "values": "int"}}
        ]}""");

    public static void main(String[] args) throws Exception {
        String topic = args[3];
        var login = Map.of("basic.auth.credentials.source", "USER_INFO", "basic.auth.user.info", args[2]);
        var serializer = ConfluentRegistryAvroSerializationSchema.forGeneric(topic + "-value", ORDER, args[1], login);
        Map<String, Object> config = Map.of("bootstrap.servers", args[0]);
        try (var producer = new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer())) {
            for (long id = 0; id < 3; id++) {
                var order = new GenericRecordBuilder(ORDER)
                    .set("id", id)
                    .set("note", id == 1 ? "Zo\u00eb" : null)
                    .set("status", new GenericData.EnumSymbol(ORDER.getField("status").schema(), "PAID"))
                    .set("total", ByteBuffer.wrap(new BigDecimal(id + "9.95").unscaledValue().toByteArray()))
                    .set("tags", List.of("a", "b"))
                    .set("counts", Map.of("items", 2))
                    .build();
                producer.send(new ProducerRecord<>(topic, serializer.serialize(order))).get();
            }
        }
    }
}
