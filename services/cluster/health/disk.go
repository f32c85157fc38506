package health

import (
	"context"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/host/machine"
)

const (
	// testInterval is the pause between two test writes.
	testInterval = time.Second
	// testFile is unlinked as soon as it is open.
	testFile = "PROBE.tmp"
)

// Disk detects a hung disk, even an idle one, by timing a small write and fsync.
// It ignores errors: a full or failed disk does answer, and the store reports
// it. The zero value is ready, and safe for concurrent use.
type Disk struct {
	started atomic.Pointer[time.Time] // nil between writes
}

// Delay returns how long the pending test write has taken, or 0 without one.
func (d *Disk) Delay() time.Duration {
	if started := d.started.Load(); started != nil {
		return time.Since(*started)
	}
	return 0
}

// Run tests the disk that holds dir until ctx ends and the last write returns.
func (d *Disk) Run(ctx context.Context, files machine.Files, dir string) {
	path := filepath.Join(dir, testFile)
	var file machine.File
	for pause.For(ctx, testInterval) == nil {
		d.started.Store(new(time.Now()))
		if file == nil {
			file, _ = files.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o600)
			_ = files.Remove(path)
		}
		if file != nil {
			_, _ = file.WriteAt([]byte{0}, 0)
			_ = file.Sync()
		}
		d.started.Store(nil)
	}
	if file != nil {
		_ = file.Close()
	}
}
