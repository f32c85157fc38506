import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** A client for TestConsumersReadInTheirZone. */
public class Rack {
  public static void main(String[] args) {
    Map<String, Object> config = Map.of("bootstrap.servers", args[0], "client.rack", args[1],
        "auto.offset.reset", "earliest", "fetch.max.wait.ms", 100);
    try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
      var partitions = consumer.partitionsFor("t").stream().map(p -> new TopicPartition("t", p.partition())).toList();
      consumer.assign(partitions);
      print(consumer, Integer.parseInt(args[2]));
      for (String offset : List.of(args).subList(3, args.length)) {
        partitions.forEach(partition -> consumer.seek(partition, Long.parseLong(offset)));
        print(consumer, Integer.parseInt(args[2]));
      }
    }
  }

  static void print(KafkaConsumer<String, String> consumer, int count) {
    while (count > 0) {
      var records = consumer.poll(Duration.ofSeconds(1));
      records.forEach(record -> System.out.println(record.value()));
      count -= records.count();
    }
  }
}
