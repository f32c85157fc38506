package keys

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	directory = "keys"
	tempName  = directory + "/run.tmp" // only one goroutine writes files
	runFormat = "%d-%d-%d-%d-%x.keys"
)

// runFile is a run in the data directory. Its name holds its whole description.
type runFile struct {
	keyindex.Run
	name string
}

func newRunFile(id storage.SegmentID, r keyindex.Run) runFile {
	return runFile{r, fmt.Sprintf("%s/%s."+runFormat, directory, strings.ReplaceAll(id.String(), "/", "_"),
		r.From, r.To, r.Root.At, r.Root.Bytes, r.Root.CRC)}
}

// parseRunFile is the strict inverse of newRunFile, for a name within the directory.
func parseRunFile(name string) (storage.SegmentID, runFile, bool) {
	// A part that does not parse fails the comparison.
	segment, rest, _ := strings.Cut(name, ".")
	id, _ := storage.ParseSegmentID(strings.ReplaceAll(segment, "_", "/"))
	var r keyindex.Run
	_, _ = fmt.Sscanf(rest, runFormat, &r.From, &r.To, &r.Root.At, &r.Root.Bytes, &r.Root.CRC)
	file := newRunFile(id, r)
	return id, file, file.name == directory+"/"+name
}

// loadFiles registers the runs of earlier starts, without reading them.
func (l *localIndex) loadFiles(ctx context.Context) {
	entries, err := l.s.deps.FS.List(directory)
	if err != nil && !vfs.IsNotExist(err) {
		l.s.warn(ctx, directory, err)
	}
	for _, e := range entries {
		id, run, ok := parseRunFile(e.Name)
		if !ok {
			continue
		}
		x := l.findOrAdd(id)
		if uint64(e.Size) != run.Bytes() {
			x.broken.Store(true)
		}
		x.insertRun(run)
	}
}

func (x *segmentIndex) insertRun(run runFile) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.runs = append(slices.Clip(x.runs), run)
	slices.SortFunc(x.runs, func(a, b runFile) int { return cmp.Compare(a.From, b.From) })
}

func (l *localIndex) writeFile(ctx context.Context, id storage.SegmentID, table *keyindex.Table) (runFile, error) {
	fs := l.s.deps.FS
	if err := fs.MkdirAll(directory); err != nil {
		return runFile{}, err
	}
	l.removeFile(ctx, tempName)
	f, err := fs.Create(tempName)
	if err != nil {
		return runFile{}, err
	}
	out := bufio.NewWriterSize(io.NewOffsetWriter(f, 0), 64<<10)
	run, err := table.WriteRun(out)
	if err = errors.Join(cmp.Or(err, out.Flush()), f.Close()); err != nil {
		l.removeFile(ctx, tempName)
		return runFile{}, err
	}
	file := newRunFile(id, run)
	return file, fs.Rename(tempName, file.name)
}

func (l *localIndex) removeFile(ctx context.Context, name string) {
	if err := l.s.deps.FS.Remove(name); err != nil && !vfs.IsNotExist(err) {
		l.s.deps.Logger.WarnContext(ctx, "failed to remove a key index file", "error", err)
	}
}

// fileReader opens the file for each read, so that runs hold no file descriptors.
func (l *localIndex) fileReader(name string) keyindex.ReadFunc {
	return func(at uint64, n int) ([]byte, error) {
		f, err := l.s.deps.FS.Open(name)
		if err != nil {
			return nil, err
		}
		data := make([]byte, n)
		_, err = io.ReadFull(io.NewSectionReader(f, int64(at), int64(n)), data)
		return data, errors.Join(err, f.Close())
	}
}
