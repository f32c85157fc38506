import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** A client for TestClientsResumeInAGroup. */
public class Client {
  public static void main(String[] args) {
    Map<String, Object> config =
        Map.of("bootstrap.servers", args[0], "group.id", args[1], "auto.offset.reset", "earliest");
    try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
      for (int i = 0; i < 100; i++) {
        String value = String.valueOf(Integer.parseInt(args[2]) + i);
        producer.send(new ProducerRecord<>(args[1], value, value));
      }
    }
    try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
      consumer.subscribe(List.of(args[1]));
      for (int left = 100; left > 0; ) {
        var records = consumer.poll(Duration.ofSeconds(1));
        records.forEach(record -> System.out.println(record.value()));
        left -= records.count();
      }
    }
  }
}
