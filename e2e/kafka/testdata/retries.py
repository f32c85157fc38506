"""Clients for TestClientsSurviveEveryRetryableCode. Usage: retries.py LIBRARY BROKER TRIAL..."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import confluent_kafka as ck
import confluent_kafka.admin as cka
import kafka
import kafka.admin as ka

library, broker, *trials = sys.argv[1:]


def say(name, text):
    os.write(1, f"{name} {text}\n".encode())


def run_confluent(task, name, topic, unique):
    config = {"bootstrap.servers": broker, "client.id": name, "log_level": 2}
    if task == "produce":
        producer, errors = ck.Producer(config | {"enable.idempotence": True}), []
        producer.produce("out", b"v", on_delivery=lambda error, _: errors.append(error))
        producer.flush()
        assert errors == [None], errors
    elif task == "transact":
        with closing(ck.Consumer({"group.id": unique, "log_level": 2})) as consumer:
            group = consumer.consumer_group_metadata()
        producer = ck.Producer(config | {"transactional.id": unique})
        producer.init_transactions()
        producer.begin_transaction()
        producer.produce("out", b"v")
        producer.send_offsets_to_transaction([ck.TopicPartition("in", 0, 1)], group)
        producer.commit_transaction()
    elif task in ("consume", "consume-new"):
        config |= {"group.id": unique, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        config |= {"heartbeat.interval.ms": 500} if task == "consume" else {"group.protocol": "consumer"}
        with closing(ck.Consumer(config)) as consumer:
            consumer.subscribe([topic])
            while (message := consumer.poll()).error():
                say(name, f"reported {message.error()}")
            consumer.commit(message, asynchronous=False)
    else:
        administer_confluent(cka.AdminClient(config), task, unique)


def administer_confluent(admin, api, unique):
    settings = [cka.ConfigResource("topic", unique)]
    change = cka.ConfigEntry("segment.ms", "60000", incremental_operation=cka.AlterConfigOpType.SET)
    acl = ("topic", unique, "literal", "User:app", "*", "read", "allow")
    calls = {
        "ListGroups": admin.list_consumer_groups,
        "DescribeGroups": lambda: admin.describe_consumer_groups([unique]),
        "ConsumerGroupDescribe": lambda: admin.describe_consumer_groups([unique]),
        "DeleteGroups": lambda: admin.delete_consumer_groups([unique]),
        "DeleteRecords": lambda: admin.delete_records([ck.TopicPartition("in", 0, 0)]),
        "CreateTopics": lambda: admin.create_topics([cka.NewTopic(unique, 1)]),
        "DeleteTopics": lambda: admin.delete_topics([unique]),
        "CreatePartitions": lambda: admin.create_partitions([cka.NewPartitions(unique, 2)]),
        "AlterConfigs": lambda: admin.alter_configs(settings),
        "IncrementalAlterConfigs": lambda: admin.incremental_alter_configs(
            [cka.ConfigResource("topic", unique, incremental_configs=[change])]
        ),
        "DescribeConfigs": lambda: admin.describe_configs(settings),
        "DescribeACLs": lambda: admin.describe_acls(cka.AclBindingFilter(*acl)),
        "CreateACLs": lambda: admin.create_acls([cka.AclBinding(*acl)]),
        "DeleteACLs": lambda: admin.delete_acls([cka.AclBindingFilter(*acl)]),
        # describe_user_scram_credentials is left out: an error in its response aborts the process.
        "AlterUserSCRAMCredentials": lambda: admin.alter_user_scram_credentials(
            [cka.UserScramCredentialDeletion("app", cka.ScramMechanism.SCRAM_SHA_256)]
        ),
    }
    futures = calls[api]() if api in calls else {}
    for future in futures.values() if isinstance(futures, dict) else [futures]:
        future.result()


def run_kafka_python(task, name, topic, unique):
    config = {"bootstrap_servers": broker, "client_id": name}
    if task == "produce":
        with closing(kafka.KafkaProducer(**config)) as producer:
            producer.send("out", b"v").get()
    elif task == "transact":
        with closing(kafka.KafkaProducer(**config, transactional_id=unique)) as producer:
            producer.init_transactions()
            producer.begin_transaction()
            producer.send("out", b"v").get()
            offsets = {kafka.TopicPartition("in", 0): kafka.OffsetAndMetadata(1, "", -1)}
            producer.send_offsets_to_transaction(offsets, unique)
            producer.commit_transaction()
    elif task == "consume":
        config |= {"group_id": unique, "auto_offset_reset": "earliest", "enable_auto_commit": False}
        with closing(kafka.KafkaConsumer(topic, **config, heartbeat_interval_ms=500)) as consumer:
            next(consumer)
            consumer.commit()
    else:
        with closing(kafka.KafkaAdminClient(**config)) as admin:
            administer_kafka_python(admin, task, unique)


def administer_kafka_python(admin, api, unique):
    partition = kafka.TopicPartition("in", 0)
    settings = [ka.ConfigResource("topic", "out", {"segment.ms": "600000"})]
    resource = ka.ResourcePattern(ka.ResourceType.TOPIC, unique)
    acl = ka.ACL("User:app", "*", ka.ACLOperation.READ, ka.ACLPermissionType.ALLOW, resource)
    calls = {
        "ListGroups": admin.list_groups,
        "DescribeGroups": lambda: admin.describe_groups([unique]),
        "DeleteGroups": lambda: admin.delete_groups([unique]),
        "OffsetDelete": lambda: admin.delete_group_offsets(unique, [partition]),
        "ListTransactions": admin.list_transactions,
        "DescribeTransactions": lambda: admin.describe_transactions(["first"]),
        "DescribeProducers": lambda: admin.describe_producers([partition]),
        "DeleteRecords": lambda: admin.delete_records({partition: 0}),
        "CreateTopics": lambda: admin.create_topics([unique]),
        "DeleteTopics": lambda: admin.delete_topics([unique]),
        "CreatePartitions": lambda: admin.create_partitions({unique: 2}),
        "IncrementalAlterConfigs": lambda: admin.alter_configs(settings),
        "AlterPartitionAssignments": lambda: admin.alter_partition_reassignments({partition: None}),
        "DescribeConfigs": lambda: admin.describe_configs(settings),
        "DescribeLogDirs": admin.describe_log_dirs,
        "DescribeACLs": lambda: admin.describe_acls(acl),
        "CreateACLs": lambda: admin.create_acls([acl]),
        "DeleteACLs": lambda: admin.delete_acls([acl]),
        "DescribeUserSCRAMCredentials": admin.describe_user_scram_credentials,
    }
    if api in calls:
        calls[api]()


def run_kcat(task, name, topic, unique):
    """kcat has an older librdkafka."""
    if task == "consume":
        settings = [f"-Xclient.id={name}", "-Xauto.offset.reset=earliest", "-Xheartbeat.interval.ms=500"]
        command = ["kcat", "-q", "-E", "-c1", "-b", broker, *settings, "-G", unique, topic]
        done = subprocess.run(command, capture_output=True, check=False, timeout=90)
        assert done.stdout, done.stderr


def run_trial(trial):
    task, name, topic = trial.split(",")
    run = {"confluent-kafka": run_confluent, "kafka-python": run_kafka_python, "kcat": run_kcat}[library]
    for attempt in range(2):
        try:
            run(task, name, topic, f"{name}{attempt}")
        except Exception as error:
            say(name, f"reported {error!r}")
        else:
            say(name, "done")
            return


with ThreadPoolExecutor(24) as pool:
    pool.map(run_trial, trials)
