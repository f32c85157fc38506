// Command adapter runs the jobs of the conformance suite with the Go SDK.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/conformance/protocol"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		go (&job{url: lines.Text()}).run()
	}
}

type job struct {
	protocol.Job
	url    string
	client *client.Client
	cancel context.CancelFunc
}

func (j *job) ask(event protocol.Event) (reply protocol.Reply) {
	body, _ := json.Marshal(event)
	res, err := http.Post(j.url, "application/json", bytes.NewReader(body))
	if err == nil {
		err = errors.Join(json.NewDecoder(res.Body).Decode(&reply), res.Body.Close())
	}
	if err != nil {
		log.Fatal(err)
	}
	return reply
}

func (j *job) run() {
	j.Job = *j.ask(protocol.Event{Type: "start"}).Job
	var ctx context.Context
	ctx, j.cancel = context.WithCancel(context.Background())
	go func() {
		if j.ask(protocol.Event{Type: "interrupt"}).Action == protocol.Cancel {
			j.cancel()
		}
	}()
	var err error
	cfg := client.Config{Servers: j.Servers, DisableDiscovery: !j.Discovery, Credential: j.credential()}
	if j.client, err = client.New(cfg); err == nil {
		err = j.perform(ctx)
		_ = j.client.Close(ctx)
	}
	end := protocol.Event{Type: "end", Cursor: j.Cursor}
	if err != nil {
		end.Error = &protocol.Error{
			Message: err.Error(), Canceled: errors.Is(err, context.Canceled),
			Unknown: errors.Is(err, client.ErrOutcomeUnknown),
		}
		if e, ok := errors.AsType[*client.Error](err); ok {
			end.Error.Reason = e.Reason
		}
	}
	j.ask(end)
}

// credential caches an API key. This SDK asks before every attempt, and leaves caching to its user.
func (j *job) credential() func(context.Context) (string, error) {
	var key atomic.Pointer[string]
	return func(context.Context) (string, error) {
		if k := key.Load(); k != nil {
			return *k, nil
		}
		token := j.ask(protocol.Event{Type: "credential"}).Token
		if strings.HasPrefix(token, "mlk_") {
			key.Store(&token)
		}
		return token, nil
	}
}

func (j *job) perform(ctx context.Context) error {
	switch j.Op {
	case "produce":
		return j.produce(ctx)
	case "consume":
		cfg := client.ConsumeConfig{MaxRecords: j.MaxRecords, ExitAtEnd: j.ExitAtEnd, FailOnGap: true}
		if j.Latest {
			cfg.From = client.Latest()
		} else if j.Cursor != "" {
			cfg.From = client.Cursor(j.Cursor)
		}
		c, err := j.client.Consume(j.Topic, cfg)
		if err != nil {
			return err
		}
		defer func() { j.Cursor = c.CursorAtPage() }()
		return j.handle(c.Records(ctx), nil)
	case "group":
		session := time.Duration(j.SessionMs) * time.Millisecond
		cfg := client.GroupConfig{MaxRecords: j.MaxRecords, Session: session, OnLost: func(error) {}}
		m, err := j.client.ConsumeGroup(j.Topic, "g", cfg)
		if err != nil {
			return err
		}
		err = j.handle(m.Records(ctx), func() error { return m.Commit(ctx) })
		return errors.Join(err, m.Leave(context.WithoutCancel(ctx)))
	case "create":
		if _, err := j.client.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: j.Topic}); err != nil {
			return client.AsError("create topic", err)
		}
		return nil
	case "bench-produce":
		return j.benchProduce(ctx)
	case "bench-consume":
		return j.benchConsume(ctx)
	}
	return fmt.Errorf("unknown op %q", j.Op)
}

func (j *job) produce(ctx context.Context) error {
	for {
		var records []client.Record
		for _, r := range j.ask(protocol.Event{Type: "next"}).Records {
			record := client.Record{Key: r.Key, Value: r.Value}
			for _, h := range r.Headers {
				record.Headers = append(record.Headers, client.Header(h))
			}
			records = append(records, record)
		}
		if err := j.client.Produce(ctx, j.Topic, records...); err != nil || len(records) == 0 {
			return err
		}
	}
}

// handle returns nil at the end of the topic, and after Stop.
func (j *job) handle(records iter.Seq2[client.Record, error], commit func() error) error {
	for r, err := range records {
		if err != nil {
			return err
		}
		event := protocol.Event{Type: "record", Record: protocol.Record{Key: r.Key, Value: r.Value}}
		for _, h := range r.Headers {
			event.Record.Headers = append(event.Record.Headers, protocol.Header(h))
		}
		switch j.ask(event).Action {
		case protocol.Throw:
			return errors.New("the handler failed")
		case protocol.Cancel:
			j.cancel()
		case protocol.Stop:
			return commit()
		}
	}
	return nil
}

func (j *job) benchProduce(ctx context.Context) error {
	pool := j.ask(protocol.Event{Type: "next"}).Records[0].Value
	j.ask(protocol.Event{Type: "ready"})
	var failure atomic.Pointer[error]
	done := func(r client.Result) {
		if r.Err != nil {
			err := r.Err
			failure.Store(&err)
		}
	}
	for i := range j.Count {
		at := i * 1024 % len(pool)
		record := client.Record{Key: strconv.AppendInt(nil, int64(i%1000), 10), Value: pool[at : at+1024]}
		if err := j.client.ProduceAsync(ctx, j.Topic, record, done); err != nil {
			return err
		}
	}
	if err := j.client.Flush(ctx); err != nil || failure.Load() == nil {
		return err
	}
	return *failure.Load()
}

func (j *job) benchConsume(ctx context.Context) error {
	j.ask(protocol.Event{Type: "ready"})
	c, err := j.client.Consume(j.Topic, client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		return err
	}
	size := 0
	for r, err := range c.Records(ctx) {
		if err != nil {
			return err
		}
		size += len(r.Value)
	}
	if size != j.Count*1024 {
		return fmt.Errorf("read %d bytes", size)
	}
	return nil
}
