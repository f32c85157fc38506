package world

import (
	"context"
	"flag"
	"fmt"
	"log/slog"
	"slices"
	"testing"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

var seed = flag.Uint64("seed", 1, "the seed of each world")

// fixture is a cluster with the topic "t", and the values that it has acknowledged.
type fixture struct {
	*World
	*Cluster
	acknowledged []string
}

func withCluster(t *testing.T, cfg ClusterConfig, test func(*fixture)) {
	err := Run(t, *seed, func(t *testing.T, w *World) {
		defer func() {
			if log := w.Logs(slog.LevelInfo); t.Failed() {
				for _, e := range log[max(0, len(log)-50):] {
					t.Log(e)
				}
			}
		}()
		c, err := w.NewCluster(cfg)
		f := &fixture{World: w, Cluster: c}
		f.check(err)
		f.createTopic("t")
		test(f)
	})
	if err != nil {
		t.Error(err)
	}
}

func (f *fixture) check(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) newContext() context.Context {
	ctx, cancel := context.WithTimeout(f.t.Context(), Patience)
	f.t.Cleanup(cancel)
	return ctx
}

// call repeats an idempotent request until it succeeds.
func call[Q, R any](f *fixture, method func(context.Context, Q) (R, error), request Q) {
	f.t.Helper()
	f.check(f.Await(fmt.Sprintf("%T", request), func(ctx context.Context) error {
		_, err := method(ctx, request)
		return err
	}))
}

func (f *fixture) createTopic(name string) {
	call(f, f.Client.Admin().CreateTopic, &v1.CreateTopicRequest{Name: name, Nonce: name, InitialRanges: 4})
}

func (f *fixture) flush() { call(f, f.Client.Admin().FlushTopic, &v1.FlushTopicRequest{Topic: "t"}) }

// produce writes records with distinct keys.
func (f *fixture) produce() {
	f.t.Helper()
	for range 12 {
		value := fmt.Sprintf("value-%04d", len(f.acknowledged))
		f.check(f.Client.Produce(f.newContext(), "t", client.Record{Key: []byte(value), Value: []byte(value)}))
		f.acknowledged = append(f.acknowledged, value)
	}
}

// checkRecords requires each acknowledged record exactly once.
func (f *fixture) checkRecords() {
	f.t.Helper()
	consumer, err := f.Client.Consume("t", client.ConsumeConfig{ExitAtEnd: true})
	f.check(err)
	var got []string
	for r, err := range consumer.Records(f.newContext()) {
		f.check(err)
		got = append(got, string(r.Value))
	}
	slices.Sort(got)
	if !slices.Equal(got, f.acknowledged) {
		f.t.Fatalf("read %v, want %v", got, f.acknowledged)
	}
}
