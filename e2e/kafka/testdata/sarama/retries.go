package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/IBM/sarama"
)

// runTrials is the client for TestClientsSurviveEveryRetryableCode.
func runTrials(brokers, trials []string) {
	var running sync.WaitGroup
	slots := make(chan struct{}, 24)
	for _, trial := range trials {
		parts := strings.Split(trial, ",")
		task, name, topic := parts[0], parts[1], parts[2]
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			for attempt := range 2 {
				err := runTask(brokers, task, name, topic, fmt.Sprint(name, attempt))
				if err == nil {
					fmt.Println(name, "done")
					return
				}
				fmt.Println(name, "reported", err)
			}
		})
	}
	running.Wait()
}

func runTask(brokers []string, task, name, topic, id string) error {
	config := sarama.NewConfig()
	config.ClientID, config.Metadata.Full, config.Net.MaxOpenRequests = name, false, 1
	config.Producer.Idempotent, config.Producer.RequiredAcks = true, sarama.WaitForAll
	config.Producer.Return.Successes = true
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Group.Heartbeat.Interval = 500 * time.Millisecond
	if task == "transact" {
		config.Producer.Transaction.ID = id
	}
	client, err := sarama.NewClient(brokers, config)
	if err != nil {
		return err
	}
	defer client.Close()
	switch task {
	case "produce", "transact":
		return produce(client, id)
	case "consume":
		return consume(client, topic, id)
	}
	return administer(client, task, id)
}

func produce(client sarama.Client, group string) error {
	producer, err := sarama.NewSyncProducerFromClient(client)
	if err != nil {
		return err
	}
	defer producer.Close()
	batch := []*sarama.ProducerMessage{{Topic: "out", Value: sarama.StringEncoder("v")}}
	if !producer.IsTransactional() {
		return producer.SendMessages(batch)
	}
	offsets := map[string][]*sarama.PartitionOffsetMetadata{"in": {{Offset: 1}}}
	return errors.Join(producer.BeginTxn(), producer.SendMessages(batch),
		producer.AddOffsetsToTxn(offsets, group), producer.CommitTxn())
}

func consume(client sarama.Client, topic, name string) error {
	group, err := sarama.NewConsumerGroupFromClient(name, client)
	if err != nil {
		return err
	}
	defer group.Close()
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	for err == nil && ctx.Err() == nil { // each call is one session
		err = group.Consume(ctx, []string{topic}, &firstReader{printer{stop: stop}})
	}
	return err
}

// firstReader stops after one record.
type firstReader struct{ printer }

func (r *firstReader) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for m := range claim.Messages() {
		session.MarkMessage(m, "")
		r.stop()
	}
	return nil
}

func administer(client sarama.Client, api, id string) error {
	if err := client.RefreshMetadata("in"); err != nil {
		return err
	}
	admin, err := sarama.NewClusterAdminFromClient(client)
	if err != nil {
		return err
	}
	filter := sarama.AclFilter{
		ResourceType: sarama.AclResourceAny, ResourcePatternTypeFilter: sarama.AclPatternAny,
		Operation: sarama.AclOperationAny, PermissionType: sarama.AclPermissionAny,
	}
	switch api {
	case "ListGroups":
		_, err = admin.ListConsumerGroups()
	case "DescribeGroups":
		_, err = admin.DescribeConsumerGroups([]string{id})
	case "DeleteGroups":
		err = admin.DeleteConsumerGroup(id)
	case "OffsetDelete":
		err = admin.DeleteConsumerGroupOffset(id, "in", 0)
	case "DeleteRecords":
		err = admin.DeleteRecords("in", map[int32]int64{0: 0})
	case "CreateTopics":
		err = admin.CreateTopic(id, &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1}, false)
	case "DeleteTopics":
		err = admin.DeleteTopic(id)
	case "CreatePartitions":
		err = admin.CreatePartitions(id, 2, nil, false)
	case "AlterConfigs":
		err = admin.AlterConfig(sarama.TopicResource, id, nil, false)
	case "IncrementalAlterConfigs":
		err = admin.IncrementalAlterConfig(sarama.TopicResource, id, nil, false)
	case "AlterPartitionAssignments":
		err = admin.AlterPartitionReassignments(id, [][]int32{{1}})
	case "DescribeConfigs":
		_, err = admin.DescribeConfig(sarama.ConfigResource{Type: sarama.TopicResource, Name: id})
	case "DescribeLogDirs":
		_, err = admin.DescribeLogDirs([]int32{client.Brokers()[0].ID()})
	case "DescribeACLs":
		_, err = admin.ListAcls(filter)
	case "CreateACLs":
		err = admin.CreateACL(sarama.Resource{ResourceName: id}, sarama.Acl{})
	case "DeleteACLs":
		_, err = admin.DeleteACL(filter, false)
	case "DescribeUserSCRAMCredentials":
		_, err = admin.DescribeUserScramCredentials(nil)
	case "AlterUserSCRAMCredentials":
		_, err = admin.DeleteUserScramCredentials([]sarama.AlterUserScramCredentialsDelete{{Name: "app"}})
	}
	return err
}
