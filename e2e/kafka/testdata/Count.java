import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Produced;

/** Counts the records of each key, and computes the number of the latest from the count alone. */
public class Count {
  static final int KEYS = 50;

  public static void main(String[] args) throws Exception {
    var text = Serdes.String();
    var builder = new StreamsBuilder();
    builder.stream("in", Consumed.with(text, text))
        .groupByKey()
        .count()
        .toStream()
        .mapValues((key, count) -> String.format("%0100d", Integer.parseInt(key) + KEYS * (count - 1)))
        .to("out", Produced.with(text, text));
    var streams = new KafkaStreams(builder.build(), Utils.loadProps(args[0]));
    streams.setUncaughtExceptionHandler(error -> {
      error.printStackTrace();
      Runtime.getRuntime().halt(1);
      return null;
    });
    streams.start();
  }
}
