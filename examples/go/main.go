// Command go writes three orders, and reads them as a member of a consumer group.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const topic = "orders-go"

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) (err error) {
	server := cmp.Or(os.Getenv("MALACHI_SERVER"), "http://127.0.0.1:4040")
	c, err := client.New(client.Config{Servers: []string{server}})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close(ctx)) }()

	_, err = c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: topic})
	if err != nil && !errors.Is(client.AsError("create topic", err), client.ErrTopicExists) {
		return err
	}

	var orders []client.Record
	for _, status := range []string{"created", "paid", "shipped"} {
		orders = append(orders, client.Record{Key: []byte("order-1"), Value: []byte(status)})
	}
	if err := c.Produce(ctx, topic, orders...); err != nil { // returns when all three are durable
		return err
	}

	billing, err := c.ConsumeGroup(topic, "billing", client.GroupConfig{ExitAtEnd: true})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, billing.Leave(ctx)) }() // commits, so the next run starts after them
	for record, err := range billing.Records(ctx) {
		if err != nil {
			return err
		}
		fmt.Printf("%s %s\n", record.Key, record.Value)
	}
	return nil
}
