import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.Map;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.core.execution.SavepointFormatType;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * A Flink job that copies the topic "in" exactly once, to a topic for each naming strategy. It resumes at the latest
 * checkpoint or savepoint in a directory, and exits at its first failure. A third argument names a file whose creation
 * stops the job with a savepoint.
 */
public class CopyOnce {
  static final int KEYS = 50;

  public static class Key extends SimpleStringSchema {
    @Override
    public byte[] serialize(String number) {
      return super.serialize(String.valueOf(Integer.parseInt(number) % KEYS));
    }
  }

  public static void main(String[] args) throws Exception {
    var checkpoints = Path.of(args[1]);
    var config = Configuration.fromMap(Map.of(
        "execution.checkpointing.interval", "500ms",
        "execution.checkpointing.dir", checkpoints.toUri().toString(),
        "execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION",
        "restart-strategy.type", "none",
        "jobmanager.bind-host", "127.0.0.1",
        "taskmanager.bind-host", "127.0.0.1",
        "rest.bind-address", "127.0.0.1"));
    try (var files = Files.walk(checkpoints)) {
      files.filter(file -> file.endsWith("_metadata"))
          .max(Comparator.comparing(file -> file.toFile().lastModified()))
          .ifPresent(file -> config.setString("execution.state-recovery.path", file.toUri().toString()));
    }
    var text = new SimpleStringSchema();
    var source = KafkaSource.<String>builder()
        .setBootstrapServers(args[0])
        .setTopics("in")
        .setGroupId("flink")
        .setValueOnlyDeserializer(text)
        .build();
    var job = StreamExecutionEnvironment.createLocalEnvironment(2, config);
    var numbers = job.fromSource(source, WatermarkStrategy.noWatermarks(), "in");
    for (var naming : TransactionNamingStrategy.values()) {
      numbers.sinkTo(KafkaSink.<String>builder()
          .setBootstrapServers(args[0])
          .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
          .setTransactionalIdPrefix(naming.name())
          .setTransactionNamingStrategy(naming)
          .setRecordSerializer(KafkaRecordSerializationSchema.<String>builder()
              .setTopic(naming.name())
              .setKeySerializationSchema(new Key())
              .setValueSerializationSchema(text)
              .build())
          .build());
    }
    if (args.length == 2) {
      job.execute();
      return;
    }
    var running = job.executeAsync();
    while (!Files.exists(Path.of(args[2]))) {
      if (running.getJobExecutionResult().isDone()) {
        running.getJobExecutionResult().get(); // throws the job's failure
      }
      Thread.sleep(200);
    }
    running.stopWithSavepoint(false, checkpoints.toUri().toString(), SavepointFormatType.CANONICAL).get();
  }
}
