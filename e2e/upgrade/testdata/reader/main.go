// Command reader is built with the Go client of a release. It prints the topic "state" in one read,
// then resuming from a cursor after each record, and then rejoining a group after each record.
package main

import (
	"context"
	"fmt"
	"iter"
	"log"
	"os"

	"github.com/malachilog/malachi/client"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx := context.Background()
	c, err := client.New(client.Config{Servers: os.Args[1:2]})
	check(err)
	printed := 0
	show := func(records iter.Seq2[client.Record, error], one bool, commit func()) (more bool) {
		for r, err := range records {
			check(err)
			fmt.Printf("%s=%s %d %d %s\n", r.Key, r.Value, len(r.Headers), r.AppendTime.UnixNano(), r.ID)
			printed++
			if one {
				commit()
				return printed < 100
			}
		}
		return false
	}
	for _, one := range []bool{false, true} {
		for from, more := client.Earliest(), true; more; {
			consumer, err := c.Consume("state", client.ConsumeConfig{From: from, ExitAtEnd: true, IDs: true})
			check(err)
			more = show(consumer.Records(ctx), one, func() {})
			from = client.Cursor(consumer.Cursor())
		}
	}
	for more := true; more; {
		member, err := c.ConsumeGroup("state", os.Args[2], client.GroupConfig{ExitAtEnd: true, IDs: true})
		check(err)
		more = show(member.Records(ctx), true, func() { check(member.Commit(ctx)) })
		check(member.Leave(ctx))
	}
}
