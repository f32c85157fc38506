import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Prints the errors of an unknown assignor and of a long transaction timeout. Neither call can time out. */
public class Refused {
  public static void main(String[] args) {
    Map<String, Object> config = Map.of("bootstrap.servers", args[0], "group.id", "g", "group.protocol", "consumer",
        "group.remote.assignor", "unknown", "transactional.id", "x", "transaction.timeout.ms", 7_200_000,
        "max.block.ms", Integer.MAX_VALUE);
    try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
      consumer.subscribe(List.of("t"));
      consumer.poll(Duration.ofDays(1));
    } catch (KafkaException e) {
      System.out.println(e);
    }
    try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
      producer.initTransactions();
    } catch (KafkaException e) {
      System.out.println(e);
    }
  }
}
