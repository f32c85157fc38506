package workload

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/internal/pause"
)

// Settle flushes the file system of dir, and waits at most limit until the processors and that disk
// are nearly idle.
func Settle(ctx context.Context, dir string, limit time.Duration) error {
	const (
		interval      = 200 * time.Millisecond
		maxCores      = 0.3
		maxDeviceRate = 10e6 // bytes per second
	)
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	if err := errors.Join(unix.Syncfs(int(f.Fd())), f.Close()); err != nil {
		return err
	}
	for end := time.Now().Add(limit); time.Now().Before(end); {
		before, err := readUsage(dir, nil)
		if err := errors.Join(err, pause.For(ctx, interval)); err != nil {
			return err
		}
		after, err := readUsage(dir, nil)
		if err != nil ||
			(after.machineCPU-before.machineCPU < maxCores*interval.Seconds() &&
				after.deviceBytes-before.deviceBytes < maxDeviceRate*interval.Seconds()) {
			return err
		}
	}
	return nil
}

// WatchSpace returns an error when the disk of dir or the memory is nearly full, or when ctx ends.
// Memory matters because it holds the bucket.
func WatchSpace(ctx context.Context, dir string) error {
	const reserve = 2 << 30
	for {
		var disk unix.Statfs_t
		var r procReader
		memory := 1024 * r.sum("/proc/meminfo", "MemAvailable:", 0)
		if err := errors.Join(r.err, unix.Statfs(dir, &disk)); err != nil {
			return err
		}
		if free := float64(disk.Bavail) * float64(disk.Bsize); min(free, memory) < reserve {
			return fmt.Errorf("only %.1f GB of disk and %.1f GB of memory are free: use a shorter -duration",
				free/1e9, memory/1e9)
		}
		if err := pause.For(ctx, 500*time.Millisecond); err != nil {
			return err
		}
	}
}
