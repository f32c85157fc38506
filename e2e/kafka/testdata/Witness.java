import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** A witness for owners_test.go. Its arguments are the brokers and the group protocol. */
public class Witness implements ConsumerRebalanceListener {
  public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
    print("own", partitions);
  }

  public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
    print("release", partitions);
  }

  static void print(String event, Collection<TopicPartition> partitions) {
    long now = ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
    partitions.forEach(p -> System.out.println(event + " " + p.partition() + " " + now));
  }

  public static void main(String[] args) {
    Map<String, Object> config = Map.of("bootstrap.servers", args[0], "group.id", "g", "group.protocol", args[1],
        "auto.offset.reset", "earliest");
    var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
    consumer.subscribe(List.of("t"), new Witness());
    while (true) {
      consumer.poll(Duration.ofSeconds(1))
          .forEach(r -> System.out.println("record " + r.partition() + " " + r.offset()));
    }
  }
}
