package main

import (
	"crypto/rand"
	"strconv"

	"github.com/IBM/sarama"
)

// sendBurst is the producer for TestBurstsOfDefaultClientsDisturbNobody.
func sendBurst(args []string) {
	brokers, topic, key := args[:1], args[1], args[2]
	count, err := strconv.Atoi(args[3])
	check(err)
	size, err := strconv.Atoi(args[4])
	check(err)
	config := sarama.NewConfig()
	config.Net.SASL.Enable, config.Net.SASL.User, config.Net.SASL.Password = true, "any", key
	producer, err := sarama.NewAsyncProducer(brokers, config)
	check(err)
	value := make(sarama.ByteEncoder, size)
	rand.Read(value)
	go func() {
		for i := range count {
			producer.Input() <- &sarama.ProducerMessage{Topic: topic, Key: sarama.StringEncoder(strconv.Itoa(i)), Value: value}
		}
		producer.AsyncClose()
	}()
	for failure := range producer.Errors() {
		check(failure)
	}
}
