package broker_test

import (
	"errors"
	"os"
	"path/filepath"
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

// If the segment files are as old as the journal, only the marker shows that records are missing.
func TestJournalThatIsShorterThanAtTheLastStopIsRefused(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-N1")
	cfg := config(t.TempDir())
	cfg.RaftDir = t.TempDir()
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
	if err := os.Rename(filepath.Join(cfg.Data, "MALACHI"), filepath.Join(old, "MALACHI")); err != nil {
		t.Fatal(err)
	}

	cfg.Data = old
	if _, err := broker.Open(t.Context(), cfg, broker.Deps{UnderTest: true}); !errors.Is(err, storage.ErrCorrupt) {
		t.Fatalf("got %v, want the journal to be reported as damaged", err)
	}
}
