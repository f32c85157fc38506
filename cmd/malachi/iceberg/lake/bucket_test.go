package lake_test

import (
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/storage"
)

func TestLongestTopicNamesGetTablesOfTheirOwn(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna")
		for _, last := range []string{"a", "b"} {
			name := strings.Repeat("x", storage.MaxTopicName-1) + last
			cfg := writer.Config{Topics: flags.ParsePatterns(name), Interval: time.Minute}
			check(t, writer.New(cfg, w.deps(w.catalog())).Run(t.Context()))
			loaded := lake.NewTable(w.catalog(), name)
			if err := loaded.Load(t.Context()); err != nil || loaded.State.Rows != 1 {
				t.Errorf("got %d rows (%v), want 1", loaded.State.Rows, err)
			}
		}
	})
}
