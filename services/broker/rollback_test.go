package broker_test

import (
	"errors"
	"os"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
)

// Each start writes a checkpoint, which must not make the journal look current.
func TestRolledBackDiskStaysRefused(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D9")
	cfg := config(t.TempDir())
	cfg.RaftDir = t.TempDir() // a separate volume, which is not rolled back
	c, stop := serve(t, cfg)
	if _, err := c.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: "t"}); err != nil {
		t.Fatal(err)
	}
	stop()
	old := t.TempDir()
	if err := os.CopyFS(old, os.DirFS(cfg.Data)); err != nil {
		t.Fatal(err)
	}
	c, stop = serve(t, cfg)
	for range 4 {
		if err := c.Produce(t.Context(), "t", client.Record{Value: []byte("x")}); err != nil {
			t.Fatal(err)
		}
	}
	stop()
	_, stop = serve(t, cfg) // registers the journal position
	stop()

	cfg.Data = old
	for i := range 14 {
		b, err := broker.Open(t.Context(), cfg, broker.Deps{UnderTest: true})
		if !errors.Is(err, storage.ErrDataDirRefused) {
			t.Fatalf("start %d on the old directory: %v, %v", i+1, b, err)
		}
	}
}
