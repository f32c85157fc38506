import com.fasterxml.jackson.databind.ObjectMapper;
import io.apicurio.registry.resolver.DefaultSchemaResolver;
import io.apicurio.registry.resolver.ParsedSchema;
import io.apicurio.registry.resolver.SchemaLookupResult;
import io.apicurio.registry.resolver.SchemaParser;
import io.apicurio.registry.resolver.data.Record;
import io.apicurio.registry.serde.avro.AvroKafkaSerializer;
import java.io.File;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.Map;
import org.apache.avro.Schema;
import org.apache.avro.generic.GenericRecord;
import org.apache.avro.generic.GenericRecordBuilder;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.Serializer;

/**
 * Writes a record with Apicurio's serializer. The arguments are the registry's URL, the Kafka
 * brokers and a topic.
 */
public class Produce {
  /** Looks a schema up as Java prints it. Apicurio's own resolver does not use Confluent's API. */
  static class Resolver extends DefaultSchemaResolver<Schema, GenericRecord> {
    URI subject;
    SchemaParser<Schema, GenericRecord> parser;

    @Override
    public void configure(Map<String, ?> settings, SchemaParser<Schema, GenericRecord> parser) {
      this.parser = parser;
    }

    @Override
    public SchemaParser<Schema, GenericRecord> getSchemaParser() {
      return parser;
    }

    @Override
    public SchemaLookupResult<Schema> resolveSchema(Record<GenericRecord> record) {
      ParsedSchema<Schema> schema = parser.getSchemaFromData(record);
      try {
        ObjectMapper json = new ObjectMapper();
        String body = json.writeValueAsString(Map.of("schema", record.payload().getSchema().toString()));
        HttpRequest request = HttpRequest.newBuilder(subject).version(HttpClient.Version.HTTP_1_1)
            .header("Content-Type", "application/vnd.schemaregistry.v1+json")
            .POST(HttpRequest.BodyPublishers.ofString(body)).build();
        String answer = HttpClient.newHttpClient().send(request, HttpResponse.BodyHandlers.ofString()).body();
        long id = json.readTree(answer).required("id").asLong();
        return SchemaLookupResult.<Schema>builder().parsedSchema(schema).contentId(id).globalId(id).build();
      } catch (Exception e) {
        throw new IllegalStateException(e);
      }
    }
  }

  static Serializer<GenericRecord> open(String subject, boolean isKey) {
    Resolver resolver = new Resolver();
    resolver.subject = URI.create(subject);
    AvroKafkaSerializer<GenericRecord> serializer = new AvroKafkaSerializer<>(resolver);
    serializer.configure(Map.of(), isKey);
    return serializer;
  }

  public static void main(String[] args) throws Exception {
    Schema.Parser parser = new Schema.Parser();
    GenericRecord money = new GenericRecordBuilder(parser.parse(new File("testdata/money.avsc")))
        .set("cents", 1250).set("unit", "EUR").build();
    GenericRecord order = new GenericRecordBuilder(parser.parse(new File("testdata/order.avsc")))
        .set("note", "f\u00fcr Anna").set("tags", Map.of("a", 1)).set("sum", money).build();
    String subjects = args[0] + "/subjects/" + args[2];
    try (KafkaProducer<GenericRecord, GenericRecord> producer = new KafkaProducer<>(
        Map.of("bootstrap.servers", args[1]), open(subjects + "-key", true), open(subjects + "-value", false))) {
      producer.send(new ProducerRecord<>(args[2], money, order)).get();
    }
  }
}
