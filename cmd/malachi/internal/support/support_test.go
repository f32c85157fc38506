package support

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestHungBrokerDoesNotBlockBundle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, err := os.Create(filepath.Join(t.TempDir(), "out"))
		if err != nil {
			t.Fatal(err)
		}
		b, began := newArchive(f, nil), time.Now()
		b.addBrokers(map[string]string{"x": "hangs", "y": "works", "z": "hangs"},
			func(address, path string) ([]byte, error) {
				if address == "hangs" && path == "/metrics" {
					<-time.After(requestTimeout)
					return nil, context.DeadlineExceeded
				}
				return []byte(path), nil
			})
		if took := time.Since(began); took != requestTimeout || len(b.missing) != 2 {
			t.Errorf("it took %v, and %q is missing", took, b.missing)
		}
		if err := b.close(); err != nil {
			t.Error(err)
		}
	})
}

// A partial line may have a secret without the key that identifies it.
func TestLogTailDropsPartialLine(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log")
	if err := os.WriteFile(path, []byte("secret=planted\nall is well\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for most, want := range map[int64]string{20: "all is well\n", 100: "secret=planted\nall is well\n"} {
		if got, err := readTail(path, most); err != nil || string(got) != want {
			t.Errorf("the last %d bytes: %q, %v", most, got, err)
		}
	}
}
