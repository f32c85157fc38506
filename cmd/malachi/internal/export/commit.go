package export

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	// stateVersion is that of a new export without further flags. An existing one keeps its
	// version.
	stateVersion = sequenceVersion
	// sequenceVersion is the first version whose files have the columns sequence and partition.
	sequenceVersion = 2
	// timestampVersion is that of an export with --by-timestamp, which older exporters must not
	// continue.
	timestampVersion = 4
	// typedVersion is the same for --decode. Such an export gets it with its next commit.
	typedVersion = 5

	commitPrefix = "_malachi/commits/"
	stagedPrefix = "_malachi/staged/"
	dataPrefix   = "date="
	// Commit keys count down from maxCommit, so that a listing starts with the newest.
	maxCommit = 999_999_999_999
)

var errOtherExporter = fmt.Errorf("another exporter is writing to this destination, so this one stopped; "+
	"no record was duplicated: run one exporter at a time: %w", storage.ErrConflict)

// store is all the I/O of the commit protocol. Its errors are those of package objectstore.
type store interface {
	// create stores an object atomically and durably, or returns ErrExists. After another error,
	// the object may exist or appear later.
	create(ctx context.Context, key string, data []byte) error
	read(ctx context.Context, key string) ([]byte, error)
	// exists reports true only for a durable object.
	exists(ctx context.Context, key string) (bool, error)
	// list returns the first keys with a prefix, and may be stale.
	list(ctx context.Context, prefix string) ([]string, error)
	remove(ctx context.Context, key string) error
}

// spec holds the arguments that all runs of an export must share.
type spec struct {
	Topic  string `json:"topic"`
	Format string `json:"format"`
	Filter string `json:"filter"`
	Decode bool   `json:"decode,omitempty"`
	// ByTimestamp dates the files by the records' timestamps instead of their append times.
	ByTimestamp bool `json:"by_timestamp,omitempty"`
}

// chooseVersion returns the version of the next commit. last is 0 for a new export.
func (s spec) chooseVersion(last int) int {
	switch {
	case s.Decode:
		return typedVersion
	case s.ByTimestamp:
		return timestampVersion
	}
	return cmp.Or(last, stateVersion)
}

// formatArguments returns the command line that continues the export.
func (s spec) formatArguments() string {
	if s.Decode {
		s.Format += " --decode"
	}
	if s.ByTimestamp {
		s.Format += " --by-timestamp"
	}
	return strings.TrimSpace(s.Topic + " --format " + s.Format + " " + s.Filter)
}

// commit assigns the records between the previous commit's cursor and its own to files.
type commit struct {
	Version int `json:"version"`
	spec
	Number int64    `json:"number"`
	Run    string   `json:"run"`
	Cursor string   `json:"cursor"`
	Dates  []string `json:"dates,omitempty"`
	Gaps   []gap    `json:"gaps,omitempty"`
	// Columns are those of the values' fields, in all files so far.
	Columns  []*rows.Column `json:"columns,omitempty"`
	Families []*rows.Family `json:"families,omitempty"`
}

// gap describes records that could not be exported.
type gap struct {
	Kind    string `json:"kind"`
	Range   string `json:"range,omitempty"`
	Offsets int64  `json:"offsets"` // -1 if unknown
}

// file holds the encoded records of one date.
type file struct {
	date string
	data []byte
}

func commitKey(number int64) string {
	return fmt.Sprintf("%s%012d.json", commitPrefix, maxCommit-number)
}

func (c *commit) stagedKey(date string) string {
	return fmt.Sprintf("%s%012d.%s.%s", stagedPrefix, c.Number, c.Run, date)
}

func (c *commit) dataKey(date string) string {
	return fmt.Sprintf("%s%s/%012d.%s", dataPrefix, date, c.Number, c.Format)
}

// parseKeyNumber returns the number at the start of a key's last element.
func parseKeyNumber(key string) (int64, bool) {
	digits, _, _ := strings.Cut(path.Base(key), ".")
	n, err := strconv.ParseInt(digits, 10, 64)
	return n, err == nil
}

// commitLog runs the commit protocol of FORMAT.md. It uses no clock, randomness or goroutine, and
// must not be used after an error.
type commitLog struct {
	store store
	spec  spec
	run   string // unique to this process
	warn  func(format string, args ...any)
	last  commit // its Number is 0 before the first commit
	// columns and families are stored by the next commit.
	columns  []*rows.Column
	families []*rows.Family
}

// resume loads the newest commit, if there is one, and publishes its files.
func (l *commitLog) resume(ctx context.Context) error {
	// Files are listed before commits, because a concurrent exporter creates them after.
	files, err := l.store.list(ctx, dataPrefix)
	if err != nil {
		return err
	}
	number, err := l.findNewest(ctx)
	switch {
	case err != nil:
		return err
	case number == 0 && len(files) > 0:
		return fmt.Errorf("the destination contains %s but no export state: restore %s, or pass another --to: %w",
			files[0], commitPrefix, storage.ErrConflict)
	case number == 0:
		return nil
	}
	if err := l.loadCommit(ctx, number); err != nil {
		return err
	}
	for _, date := range l.last.Dates {
		if err := l.publishStaged(ctx, date); err != nil {
			return err
		}
	}
	return l.removeStaged(ctx)
}

// findNewest returns the number of the newest durable commit, or 0. The listing is only a hint.
func (l *commitLog) findNewest(ctx context.Context) (newest int64, err error) {
	keys, err := l.store.list(ctx, commitPrefix)
	if err != nil {
		return 0, err
	}
	next := int64(1)
	for _, key := range keys {
		if n, ok := parseKeyNumber(key); ok && key == commitKey(maxCommit-n) {
			next = max(next, maxCommit-n)
		}
	}
	for ; ; next++ {
		if found, err := l.store.exists(ctx, commitKey(next)); err != nil || !found {
			return newest, err
		}
		newest = next
	}
}

// loadCommit sets last, and checks that this run may continue from it.
func (l *commitLog) loadCommit(ctx context.Context, number int64) error {
	key := commitKey(number)
	data, err := l.store.read(ctx, key)
	if err != nil {
		return err
	}
	var c commit
	err = json.Unmarshal(data, &c)
	if _, isValid := c.restoreMapping(); !isValid {
		err = storage.ErrCorrupt
	}
	switch {
	case c.Version > typedVersion:
		return fmt.Errorf("%s has version %d: upgrade malachi to continue this export: %w",
			key, c.Version, storage.ErrNewerFormat)
	case err != nil || c.Version < 1 || c.Number != number || c.Cursor == "":
		return fmt.Errorf("%s is not a valid commit: restore it, or pass another --to: %w", key, storage.ErrCorrupt)
	case c.spec != l.spec:
		return fmt.Errorf("the destination holds an export with another topic, format or filter: "+
			"continue it with the arguments `%s`, or pass another --to: %w",
			c.formatArguments(), storage.ErrConflict)
	}
	l.last = c
	// Some stores ignore the condition of a put. Repeating the same bytes is a harmless test.
	if err = l.store.create(ctx, key, data); err == nil {
		return errors.New("the store ignores conditional writes (If-None-Match), " +
			"which exports need to prevent duplicates: export to a directory or another store")
	}
	return l.confirmCreate(ctx, key, data, err)
}

// append commits and publishes the files that hold the records from the last cursor to this one.
func (l *commitLog) append(ctx context.Context, cursor string, files []file, gaps []gap) error {
	c := commit{
		Version: l.spec.chooseVersion(l.last.Version), spec: l.spec, Number: l.last.Number + 1, Run: l.run,
		Cursor: cursor, Gaps: gaps, Columns: l.columns, Families: l.families,
	}
	// The files are durable before the commit, so recovery never reads their records from the
	// topic.
	for _, f := range files {
		c.Dates = append(c.Dates, f.date)
		if err := l.createOnce(ctx, c.stagedKey(f.date), f.data); err != nil {
			return err
		}
	}
	data, err := json.Marshal(c)
	if err != nil {
		return err
	}
	// This is the commit point. Only one exporter gets each number, and only its files are
	// published.
	if err := l.createOnce(ctx, commitKey(c.Number), append(data, '\n')); err != nil {
		return err
	}
	l.last = c
	for _, f := range files {
		if err := l.createOnce(ctx, c.dataKey(f.date), f.data); err != nil {
			return err
		}
	}
	return l.removeStaged(ctx)
}

// publishStaged copies a file of the last commit to its date directory, unless it is there.
func (l *commitLog) publishStaged(ctx context.Context, date string) error {
	key := l.last.dataKey(date)
	data, err := l.store.read(ctx, l.last.stagedKey(date))
	if err == nil {
		return l.createOnce(ctx, key, data)
	} else if !errors.Is(err, objectstore.ErrNotFound) {
		return err
	}
	// A staged file is removed only after it was published. The user may have moved it since.
	found, err := l.store.exists(ctx, key)
	if err == nil && !found {
		l.warn("%s was removed from the destination; its records are not exported again", key)
	}
	return err
}

// removeStaged removes the staged files up to the last commit, which must be published. Files with
// a later number may still be committed by another exporter.
func (l *commitLog) removeStaged(ctx context.Context) error {
	keys, err := l.store.list(ctx, stagedPrefix)
	if err != nil {
		return err
	}
	for _, key := range keys {
		if n, ok := parseKeyNumber(key); ok && n <= l.last.Number {
			if err := l.store.remove(ctx, key); err != nil {
				return err
			}
		}
	}
	return nil
}

// createOnce makes key hold data durably. It returns errOtherExporter if key holds other bytes.
func (l *commitLog) createOnce(ctx context.Context, key string, data []byte) error {
	return l.confirmCreate(ctx, key, data, l.store.create(ctx, key, data))
}

// confirmCreate resolves a conflict or an unknown outcome by reading the object.
func (l *commitLog) confirmCreate(ctx context.Context, key string, data []byte, result error) error {
	if !errors.Is(result, objectstore.ErrExists) && !objectstore.Unknown(result) {
		return result
	}
	if found, err := l.store.exists(ctx, key); err != nil || !found {
		return result
	}
	stored, err := l.store.read(ctx, key)
	if err == nil && !bytes.Equal(stored, data) {
		return fmt.Errorf("create %s: %w", key, errOtherExporter)
	}
	return err
}
