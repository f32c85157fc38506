import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.resource.*;
import org.apache.kafka.common.serialization.*;

/** A client for TestClientsSurviveEveryRetryableCode. */
public class Retries {
  static final TopicPartition PARTITION = new TopicPartition("in", 0);

  public static void main(String[] args) {
    var pool = Executors.newFixedThreadPool(16);
    for (String trial : List.of(args).subList(1, args.length)) {
      String[] parts = trial.split(",");
      pool.execute(() -> runTrial(args[0], parts[0], parts[1], parts[2]));
    }
    pool.shutdown();
  }

  static void runTrial(String broker, String task, String name, String topic) {
    for (int attempt = 0; attempt < 2; attempt++) {
      Map<String, Object> config =
          new HashMap<>(Map.of("bootstrap.servers", broker, "client.id", name, "metric.reporters", ""));
      String id = name + attempt;
      try {
        switch (task) {
          case "produce" -> produce(config);
          case "transact" -> transact(config, id);
          case "consume", "consume-new" -> consume(config, id, topic, task.equals("consume"));
          default -> {
            try (var admin = Admin.create(config)) {
              administer(admin, task, id).get();
            }
          }
        }
        System.out.println(name + " done");
        return;
      } catch (Exception e) {
        System.out.println(name + " reported " + e);
      }
    }
  }

  static void produce(Map<String, Object> config) throws Exception {
    try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
      producer.send(new ProducerRecord<>("out", "v")).get();
    }
  }

  @SuppressWarnings("removal")
  static void transact(Map<String, Object> config, String id) {
    config.put("transactional.id", id);
    try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
      producer.initTransactions();
      producer.beginTransaction();
      producer.send(new ProducerRecord<>("out", "v"));
      producer.sendOffsetsToTransaction(Map.of(PARTITION, new OffsetAndMetadata(1)), new ConsumerGroupMetadata(id));
      producer.commitTransaction();
    }
  }

  static void consume(Map<String, Object> config, String group, String topic, boolean isClassic) {
    config.putAll(Map.of("group.id", group, "auto.offset.reset", "earliest", "enable.auto.commit", false));
    config.putAll(isClassic ? Map.of("heartbeat.interval.ms", 500) : Map.of("group.protocol", "consumer"));
    try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
      consumer.subscribe(List.of(topic));
      while (consumer.poll(Duration.ofSeconds(1)).isEmpty()) {}
      consumer.commitSync();
    }
  }

  static Future<?> administer(Admin admin, String api, String id) throws Exception {
    var ids = List.of(id);
    var settings = new ConfigResource(ConfigResource.Type.TOPIC, id);
    var acl =
        new AclBinding(
            new ResourcePattern(ResourceType.TOPIC, id, PatternType.LITERAL),
            new AccessControlEntry("User:app", "*", AclOperation.READ, AclPermissionType.ALLOW));
    return switch (api) {
      case "Metadata" -> {
        Uuid topicId = admin.listTopics().namesToListings().get().get("in").topicId();
        yield admin.describeTopics(TopicCollection.ofTopicIds(List.of(topicId))).allTopicIds();
      }
      case "ListGroups" -> admin.listGroups().all();
      case "DescribeGroups" -> admin.describeClassicGroups(ids).all();
      case "ConsumerGroupDescribe" -> admin.describeConsumerGroups(ids).all();
      case "DeleteGroups" -> admin.deleteConsumerGroups(ids).all();
      case "OffsetDelete" -> admin.deleteConsumerGroupOffsets(id, Set.of()).all();
      case "ListTransactions" -> admin.listTransactions().all();
      case "DescribeTransactions" -> admin.describeTransactions(ids).all();
      case "DescribeProducers" -> admin.describeProducers(List.of(PARTITION)).all();
      case "DeleteRecords" -> admin.deleteRecords(Map.of(PARTITION, RecordsToDelete.beforeOffset(0))).all();
      case "CreateTopics" -> admin.createTopics(List.of(new NewTopic(id, 1, (short) 1))).all();
      case "DeleteTopics" -> admin.deleteTopics(ids).all();
      case "CreatePartitions" -> admin.createPartitions(Map.of(id, NewPartitions.increaseTo(2))).all();
      case "IncrementalAlterConfigs" -> admin.incrementalAlterConfigs(Map.of(settings, List.of())).all();
      case "AlterPartitionAssignments" -> admin.alterPartitionReassignments(Map.of(PARTITION, Optional.empty())).all();
      case "DescribeConfigs" -> admin.describeConfigs(List.of(settings)).all();
      case "DescribeLogDirs" ->
          admin.describeLogDirs(List.of(admin.describeCluster().controller().get().id())).allDescriptions();
      case "DescribeACLs" -> admin.describeAcls(acl.toFilter()).values();
      case "CreateACLs" -> admin.createAcls(List.of(acl)).all();
      case "DeleteACLs" -> admin.deleteAcls(List.of(acl.toFilter())).all();
      case "DescribeUserSCRAMCredentials" -> admin.describeUserScramCredentials().all();
      case "AlterUserSCRAMCredentials" -> {
        var deletion = new UserScramCredentialDeletion("app", ScramMechanism.SCRAM_SHA_256);
        yield admin.alterUserScramCredentials(List.of(deletion)).all();
      }
      default -> KafkaFuture.completedFuture(null);
    };
  }
}
