package rangelog

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/vfs"
)

// BenchmarkAppend is what a store makes durable on a real disk, with many appends in flight.
func BenchmarkAppend(b *testing.B) {
	for _, segments := range []int{1, 16, 288} {
		for _, size := range []int{1 << 10, 32 << 10, 64 << 10, 1 << 20} {
			b.Run(fmt.Sprintf("%dx%dKiB", segments, size>>10), func(b *testing.B) { benchAppend(b, segments, size) })
		}
	}
}

func benchAppend(b *testing.B, segments, size int) {
	fs, err := vfs.NewOS(b.TempDir())
	if err != nil {
		b.Fatal(err)
	}
	s, err := Open(Config{Journal: journal.Config{MaxBytes: 512 << 20}, DiskReserve: 1}, Deps{
		FS: fs, Logger: discard, NewJournalID: journal.ID{1},
	})
	if err != nil {
		b.Fatal(err)
	}
	ctx, cancel := context.WithCancel(b.Context())
	ran := make(chan error, 1)
	go func() { ran <- s.Run(ctx) }()
	s.SetLevel(storage.FloorLevel)
	ends, random := make([]storage.Offset, segments), rand.New(rand.NewPCG(1, 1))
	for i := range uint32(segments) {
		create(b, s, testID(i, 0), 0)
	}
	_, first := testBatch(b, 0, 1, size-batch.HeaderSize-16)
	free := make(chan []byte, max(4, min(512, 16<<20/size)))
	for range cap(free) {
		free <- slices.Clone(first)
	}
	var wg sync.WaitGroup
	b.SetBytes(int64(len(first)))
	b.ResetTimer()
	for n := range b.N {
		data, i := <-free, random.Uint32N(uint32(segments))
		batch.Stamp(data, ends[i], storage.Time(n), storage.Slice{})
		ends[i]++
		h, err := batch.ParseHeader(data)
		if err != nil {
			b.Fatal(err)
		}
		wg.Add(1)
		for {
			err := s.Append(testID(i, 0), &h, data, func(err error) {
				if err != nil {
					b.Error(err)
				}
				free <- data
				wg.Done()
			})
			if err == nil {
				break
			}
		}
	}
	wg.Wait()
	b.StopTimer()
	b.ReportMetric(float64(s.Stats().Barriers)/b.Elapsed().Seconds(), "barriers/s")
	b.ReportMetric(float64(s.Stats().Placed)/float64(s.Stats().Appended), "placed")
	cancel()
	if err := <-ran; err != nil {
		b.Error(err)
	}
	if err := s.Close(); err != nil {
		b.Error(err)
	}
}

// BenchmarkRaw is the floor: 1 MiB direct writes into recycled files.
func BenchmarkRaw(b *testing.B) {
	fs, err := vfs.NewOS(b.TempDir())
	if err != nil {
		b.Fatal(err)
	}
	const fileBytes = 64 << 20
	buf := vfs.AlignedBuffer(1 << 20)
	for i := range buf {
		buf[i] = byte(i * 7)
	}
	var files [3]vfs.File
	for i := range files {
		name := fmt.Sprintf("f%d", i)
		f, err := fs.Create(name)
		if err != nil {
			b.Fatal(err)
		}
		for pos := int64(0); pos < fileBytes; pos += int64(len(buf)) {
			if _, err := f.WriteAt(buf, pos); err != nil {
				b.Fatal(err)
			}
		}
		if err := f.Sync(); err != nil {
			b.Fatal(err)
		}
		direct := false
		if files[i], direct, err = fs.OpenDirect(name); err != nil || !direct {
			b.Skipf("no direct writes here: %v", err)
		}
	}
	b.SetBytes(int64(len(buf)))
	b.ResetTimer()
	for n := range b.N {
		if _, err := files[n/64%3].WriteAt(buf, int64(n%64)*int64(len(buf))); err != nil {
			b.Fatal(err)
		}
	}
}
