import java.util.Map;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** A Flink job that copies the topic "in" to "out", at least once. */
public class Copy {
  public static void main(String[] args) throws Exception {
    var config = Configuration.fromMap(Map.of(
        "execution.checkpointing.interval", "500ms",
        "jobmanager.bind-host", "127.0.0.1",
        "taskmanager.bind-host", "127.0.0.1",
        "rest.bind-address", "127.0.0.1"));
    var text = new SimpleStringSchema();
    var source = KafkaSource.<String>builder()
        .setBootstrapServers(args[0])
        .setTopics("in")
        .setGroupId("flink")
        .setValueOnlyDeserializer(text)
        .build();
    var sink = KafkaSink.<String>builder()
        .setBootstrapServers(args[0])
        .setDeliveryGuarantee(DeliveryGuarantee.AT_LEAST_ONCE)
        .setRecordSerializer(
            KafkaRecordSerializationSchema.<String>builder().setTopic("out").setValueSerializationSchema(text).build())
        .build();
    var job = StreamExecutionEnvironment.createLocalEnvironment(2, config);
    job.fromSource(source, WatermarkStrategy.noWatermarks(), "in").sinkTo(sink);
    job.execute();
  }
}
