package broker_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

func TestDataDirRecordsFeatureLevelBeforeServing(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M10")
	cfg := config(t.TempDir())
	_, stop := serve(t, cfg)
	defer stop()
	b, err := os.ReadFile(filepath.Join(cfg.Data, "MALACHI"))
	if err != nil {
		t.Fatal(err)
	}
	if m, err := datadir.Parse(b); err != nil || m.Level != storage.CurrentLevel {
		t.Errorf("a new cluster is at level %d, and the directory says %d (%v)", storage.CurrentLevel, m.Level, err)
	}
}
