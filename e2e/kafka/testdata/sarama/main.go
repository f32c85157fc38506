// A client for TestClientsResumeInAGroup.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync/atomic"

	"github.com/IBM/sarama"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	if os.Args[1] == "burst" {
		sendBurst(os.Args[2:])
		return
	}
	if os.Args[1] == "retries" {
		runTrials(os.Args[2:3], os.Args[3:])
		return
	}
	brokers, name := os.Args[1:2], os.Args[2]
	first, err := strconv.Atoi(os.Args[3])
	check(err)
	config := sarama.NewConfig()
	config.Producer.Return.Successes, config.Consumer.Offsets.Initial = true, sarama.OffsetOldest
	producer, err := sarama.NewSyncProducer(brokers, config)
	check(err)
	var messages []*sarama.ProducerMessage
	for i := range 100 {
		value := sarama.StringEncoder(strconv.Itoa(first + i))
		messages = append(messages, &sarama.ProducerMessage{Topic: name, Key: value, Value: value})
	}
	check(producer.SendMessages(messages))

	group, err := sarama.NewConsumerGroup(brokers, name, config)
	check(err)
	ctx, stop := context.WithCancel(context.Background())
	check(group.Consume(ctx, []string{name}, &printer{stop: stop}))
	check(group.Close())
}

type printer struct {
	count atomic.Int32
	stop  func()
}

func (*printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (*printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (p *printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for m := range claim.Messages() {
		fmt.Println(string(m.Value))
		session.MarkMessage(m, "")
		if p.count.Add(1) == 100 {
			p.stop()
		}
	}
	return nil
}
