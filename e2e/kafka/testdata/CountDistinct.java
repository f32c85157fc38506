import java.util.BitSet;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.Produced;

/** Counts the distinct numbers by their last digit. A loss changes a count, and a redelivery does not. */
public class CountDistinct {
  public static void main(String[] args) throws Exception {
    var text = Serdes.String();
    var builder = new StreamsBuilder();
    builder.stream("numbers", Consumed.with(text, text))
        .groupBy((key, number) -> number.substring(number.length() - 1), Grouped.with("digits", text, text))
        .aggregate(() -> new byte[0], CountDistinct::add, Materialized.with(text, Serdes.ByteArray()))
        .toStream()
        .mapValues(seen -> String.valueOf(BitSet.valueOf(seen).cardinality()))
        .to("counts", Produced.with(text, text));
    new KafkaStreams(builder.build(), Utils.loadProps(args[0])).start();
  }

  static byte[] add(String digit, String number, byte[] seen) {
    var set = BitSet.valueOf(seen);
    set.set(Integer.parseInt(number));
    return set.toByteArray();
  }
}
