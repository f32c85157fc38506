// Command pipeline writes three orders and an audit record in one transaction, and then turns each
// order into an invoice exactly once.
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

const orders, audit, invoices = "pipeline-go.orders", "pipeline-go.audit", "pipeline-go.invoices"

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

	for _, topic := range []string{orders, audit, invoices} {
		_, err = c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: topic})
		if err != nil && !errors.Is(client.AsError("create topic", err), client.ErrTopicExists) {
			return err
		}
	}

	var events []client.Record
	for _, status := range []string{"created", "paid", "shipped"} {
		events = append(events, client.Record{Key: []byte("order-1"), Value: []byte(status)})
	}
	if err := c.Transact(ctx, // both topics get their records, or neither does
		client.Write{Topic: orders, Records: events},
		client.Write{Topic: audit, Records: []client.Record{{Value: []byte("imported 3 events")}}},
	); err != nil {
		return err
	}

	billing, err := c.ConsumeGroup(orders, "billing", client.GroupConfig{ExitAtEnd: true})
	if err != nil {
		return err
	}
	// The invoices and the group's position are committed together, so no crash repeats an invoice.
	if err := billing.Process(ctx, func(_ context.Context, batch []client.Record, out *client.Output) error {
		for _, order := range batch {
			out.Add(invoices, client.Record{Key: order.Key, Value: order.Value})
		}
		return nil
	}); err != nil {
		return err
	}
	return printInvoices(ctx, c)
}

func printInvoices(ctx context.Context, c *client.Client) (err error) {
	printer, err := c.ConsumeGroup(invoices, "printer", client.GroupConfig{ExitAtEnd: true})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, printer.Leave(ctx)) }()
	for record, err := range printer.Records(ctx) {
		if err != nil {
			return err
		}
		fmt.Printf("%s %s\n", record.Key, record.Value)
	}
	return nil
}
