package records

import (
	"bufio"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"time"
)

const (
	// mergeMemory is how many bytes of records are sorted in memory. More go to temporary files.
	mergeMemory = 64 << 20
	// mergeFiles is the number of temporary files at which they are merged into one.
	mergeFiles = 64
)

// timed is a formatted record and its sort key.
type timed struct {
	at     int64
	record []byte
}

// source returns the next record of a sorted run, valid until the following call, or io.EOF.
type source func() (timed, error)

// merger is a stable external sort by time.
type merger struct {
	memory int

	mu    sync.Mutex
	held  []timed
	bytes int        // of held
	files []*os.File // sorted runs, oldest first

	err     error // of a failed spill, which loses records, so it fails every later call
	written int64 // records passed on by writeTo
}

// add copies a record into the merger.
func (m *merger) add(at time.Time, record []byte) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.err != nil {
		return m.err
	}
	const header = 64 // of a record in memory
	m.held = append(m.held, timed{at.UnixNano(), slices.Clone(record)})
	if m.bytes += len(record) + header; m.bytes < m.memory {
		return nil
	}
	files := []*os.File(nil)
	if len(m.files) == mergeFiles {
		files = m.files
	}
	if err := m.spill(files); err != nil {
		m.err = fmt.Errorf("sort records: %w", err)
	}
	return m.err
}

// spill merges the in-memory records and files into a new file, and closes files.
func (m *merger) spill(files []*os.File) error {
	f, err := os.CreateTemp("", "malachi-merge-")
	if err != nil {
		return err
	}
	_ = os.Remove(f.Name()) // unlink now, so that a crash leaves nothing; close retries
	w := bufio.NewWriterSize(f, 1<<20)
	err = mergeSources(m.sources(files), func(t timed) error {
		head := binary.LittleEndian.AppendUint64(nil, uint64(t.at))
		if _, err := w.Write(binary.LittleEndian.AppendUint32(head, uint32(len(t.record)))); err != nil {
			return err
		}
		_, err := w.Write(t.record)
		return err
	})
	if err == nil {
		err = w.Flush()
	}
	closeAll(files)
	m.files = append(m.files[len(files):], f)
	clear(m.held)
	m.held, m.bytes = m.held[:0], 0
	return err
}

// writeTo writes all records in order. On success the merger is empty.
func (m *merger) writeTo(write func(record []byte) error) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.err != nil {
		return m.err
	}
	if err := mergeSources(m.sources(m.files), func(t timed) error {
		m.written++
		return write(t.record)
	}); err != nil {
		return err
	}
	m.close()
	m.files = nil
	m.held = nil
	m.bytes = 0
	return nil
}

// close removes the temporary files.
func (m *merger) close() { closeAll(m.files) }

func closeAll(files []*os.File) {
	for _, f := range files {
		_ = f.Close()
		_ = os.Remove(f.Name())
	}
}

// sources returns the sorted runs of files, followed by the in-memory records.
func (m *merger) sources(files []*os.File) (out []source) {
	for _, f := range files {
		r := bufio.NewReaderSize(io.NewSectionReader(f, 0, 1<<62), 64<<10)
		head := make([]byte, 12)
		buf := []byte(nil)
		out = append(out, func() (timed, error) {
			if _, err := io.ReadFull(r, head); err != nil {
				return timed{}, err
			}
			n := int(binary.LittleEndian.Uint32(head[8:]))
			buf = slices.Grow(buf[:0], n)[:n]
			_, err := io.ReadFull(r, buf)
			return timed{int64(binary.LittleEndian.Uint64(head)), buf}, err
		})
	}
	slices.SortStableFunc(m.held, func(a, b timed) int { return cmp.Compare(a.at, b.at) })
	i := 0
	return append(out, func() (timed, error) {
		if i == len(m.held) {
			return timed{}, io.EOF
		}
		i++
		return m.held[i-1], nil
	})
}

// mergeSources writes the records of all sources in time order. Ties go to the earlier source.
func mergeSources(from []source, write func(timed) error) error {
	heads := make([]timed, len(from))
	pull := func(i int) (err error) {
		if heads[i], err = from[i](); errors.Is(err, io.EOF) {
			heads, from = slices.Delete(heads, i, i+1), slices.Delete(from, i, i+1)
			return nil
		}
		return err
	}
	for i := len(from) - 1; i >= 0; i-- {
		if err := pull(i); err != nil {
			return err
		}
	}
	for len(from) > 0 {
		first := 0
		for i := range heads {
			if heads[i].at < heads[first].at {
				first = i
			}
		}
		if err := write(heads[first]); err != nil {
			return err
		}
		if err := pull(first); err != nil {
			return err
		}
	}
	return nil
}
