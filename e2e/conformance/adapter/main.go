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
	"log/slog"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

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
	member *client.Member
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
	cfg.Logger = slog.New(slog.DiscardHandler)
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
		if e, ok := errors.AsType[*client.ConditionError](err); ok {
			end.Error.Refused, end.Error.LastID, end.Error.LastIsTombstone = true, e.LastID, e.LastIsTombstone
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
	case "produce-if":
		ids, err := j.client.ProduceIf(ctx, j.Topic, client.IfLast(j.LastID), j.nextRecords()...)
		j.ask(protocol.Event{Type: "stored", IDs: ids})
		return err
	case "increment":
		var all errgroup.Group
		for range j.Count {
			all.Go(func() error { return j.increment(ctx) })
		}
		return all.Wait()
	case "consume":
		cfg := client.ConsumeConfig{MaxRecords: j.MaxRecords, ExitAtEnd: j.ExitAtEnd, FailOnGap: true}
		if j.Filter != nil {
			cfg.Filter = convertFilter(j.Filter)
		}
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
		return j.loop(ctx, c.Records(ctx))
	case "get":
		r, found, err := j.client.Get(ctx, j.Topic, j.Filter.Key)
		if !found {
			return err
		}
		return j.handleRecord(ctx, r)
	case "history":
		return j.loop(ctx, j.client.History(ctx, j.Topic, j.Filter.Key, client.HistoryConfig{}))
	case "flush":
		return j.flush(ctx)
	case "group":
		return j.consumeGroup(ctx)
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

func convertFilter(f *protocol.Filter) client.Filter {
	out := client.Filter{Key: f.Key, KeyPrefix: f.KeyPrefix, Contains: f.Contains}
	for _, h := range f.Headers {
		out.Headers = append(out.Headers, client.Header{Key: h.Key, Value: h.Value})
	}
	if f.FromMs != 0 {
		out.TimeFrom = time.UnixMilli(f.FromMs)
	}
	if f.UntilMs != 0 {
		out.TimeUntil = time.UnixMilli(f.UntilMs)
	}
	return out
}

func (j *job) nextRecords() (records []client.Record) {
	for _, r := range j.ask(protocol.Event{Type: "next"}).Records {
		record := client.Record{Key: r.Key, Value: r.Value, Tombstone: r.Tombstone, ToPartition: r.Partition}
		for _, h := range r.Headers {
			if h.Null {
				h.Value, record.NullHeaders = nil, true
			}
			record.Headers = append(record.Headers, client.Header{Key: h.Key, Value: h.Value})
		}
		records = append(records, record)
	}
	return records
}

func (j *job) produce(ctx context.Context) error {
	for {
		records := j.nextRecords()
		if err := j.client.Produce(ctx, j.Topic, records...); err != nil || len(records) == 0 {
			return err
		}
	}
}

func (j *job) increment(ctx context.Context) error {
	for key := []byte("counter"); ; {
		last, _, err := j.client.Get(ctx, j.Topic, key)
		if err == nil {
			n, _ := strconv.Atoi(string(last.Value))
			next := client.Record{Key: key, Value: fmt.Append(nil, n+1)}
			_, err = j.client.ProduceIf(ctx, j.Topic, client.IfLast(last.ID), next)
		}
		if !errors.Is(err, client.ErrConditionFailed) {
			return err
		}
	}
}

func (j *job) flush(ctx context.Context) error {
	for {
		records := j.nextRecords()
		for _, r := range records {
			if err := j.client.ProduceAsync(ctx, j.Topic, r, nil); err != nil {
				return err
			}
		}
		if err := j.client.Flush(ctx); len(records) == 0 {
			return err
		}
	}
}

func (j *job) consumeGroup(ctx context.Context) (err error) {
	cfg := client.GroupConfig{
		MaxRecords: j.MaxRecords, Session: time.Duration(j.SessionMs) * time.Millisecond, Name: j.Name,
		ExitAtEnd: j.ExitAtEnd,
	}
	if j.Manual {
		cfg.Commit = client.CommitExplicit
	}
	if j.Output != "" {
		cfg.BeforeCommit = func() error { return j.client.Flush(context.WithoutCancel(ctx)) }
	}
	if j.member, err = j.client.ConsumeGroup(j.Topic, j.Group, cfg); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, j.member.Leave(context.WithoutCancel(ctx))) }()
	switch {
	case len(j.ProcessInto) > 0:
		return j.member.Process(ctx, func(ctx context.Context, records []client.Record, out *client.Output) error {
			for _, topic := range j.ProcessInto {
				out.Add(topic, records...)
			}
			return j.handle(ctx, "batch", records...)
		})
	case j.MaxAttempts > 0:
		backoff := time.Duration(j.BackoffMs) * time.Millisecond
		return j.member.Handle(ctx, client.HandleConfig{
			MaxAttempts: j.MaxAttempts, DeadLetterTopic: j.DeadLetterTopic, Concurrency: j.Concurrency,
			MinBackoff: backoff, MaxBackoff: backoff,
		}, j.handleRecord)
	case j.BatchRecords == 0:
		if err := j.loop(ctx, j.member.Records(ctx)); err != nil || !j.CommitAfterLoop {
			return err
		}
		return j.member.Commit(ctx)
	}
	limits := client.BatchConfig{MaxRecords: j.BatchRecords, MaxWait: time.Duration(j.BatchWaitMs) * time.Millisecond}
	for records, err := range j.member.Batches(ctx, limits) {
		if err == nil {
			err = j.handle(ctx, "batch", records...)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (j *job) loop(ctx context.Context, records iter.Seq2[client.Record, error]) error {
	for r, err := range records {
		if err == nil {
			err = j.handleRecord(ctx, r)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (j *job) handleRecord(ctx context.Context, r client.Record) error {
	return j.handle(ctx, "record", r)
}

// handle is the application's handler.
func (j *job) handle(ctx context.Context, eventType string, records ...client.Record) error {
	event := protocol.Event{Type: eventType}
	for _, r := range records {
		event.Record = protocol.FromClient(r)
		event.Records = append(event.Records, event.Record)
	}
	action := j.ask(event).Action
	switch action {
	case protocol.Throw:
		return errors.New("the handler failed")
	case protocol.Cancel:
		j.cancel()
		return nil
	case protocol.Stop:
		j.member.Stop()
	}
	for i := 0; i < len(records) && j.Output != ""; i++ {
		if err := j.client.ProduceAsync(ctx, j.Output, records[i], nil); err != nil {
			return err
		}
	}
	if action == protocol.Commit {
		return j.member.Commit(ctx)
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
