import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.zip.CRC32;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.compress.Compression;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.common.utils.internals.BufferSupplier;

/** Uses the Java client's codecs: decode FILE, produce SERVER FILE, or consume SERVER TOPIC COUNT. */
public class Frames {
  public static void main(String[] args) throws Exception {
    switch (args[0]) {
      case "decode" -> Files.lines(Path.of(args[1])).map(Frames::decode).forEach(System.out::println);
      case "produce" -> produce(args[1], Files.readAllLines(Path.of(args[2])));
      default -> consume(args[1], args[2], Integer.parseInt(args[3]));
    }
  }

  /** Returns the checksum of the content of "CODEC HEX", as a consumer decompresses it. */
  static String decode(String line) {
    var words = line.split(" ");
    var frame = ByteBuffer.wrap(HexFormat.of().parseHex(words[1]));
    try (var in = Compression.of(words[0]).build().wrapForInput(frame, (byte) 2, BUFFERS)) {
      var sum = new CRC32();
      sum.update(in.readAllBytes());
      return Long.toString(sum.getValue());
    } catch (Throwable e) {
      return e.toString();
    }
  }

  static final BufferSupplier BUFFERS = BufferSupplier.create();

  /** Writes one batch with each codec, to the topic java-CODEC. */
  static void produce(String server, List<String> values) {
    for (var codec : List.of("gzip", "snappy", "lz4", "zstd")) {
      Map<String, Object> config =
          Map.of("bootstrap.servers", server, "compression.type", codec, "linger.ms", 60000, "batch.size", 1000000);
      try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
        values.forEach(value -> producer.send(new ProducerRecord<>("java-" + codec, value)));
      }
    }
  }

  /** Prints the offset, the time and the value of each record. */
  static void consume(String server, String topic, int count) {
    Map<String, Object> config = Map.of("bootstrap.servers", server, "auto.offset.reset", "earliest");
    try (var consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
      consumer.assign(List.of(new TopicPartition(topic, 0)));
      while (count > 0) {
        for (var record : consumer.poll(Duration.ofSeconds(1))) {
          System.out.print(record.offset() + " " + record.timestamp() + " ");
          System.out.writeBytes(record.value() == null ? new byte[0] : record.value());
          count--;
        }
      }
      System.out.flush();
    }
  }
}
