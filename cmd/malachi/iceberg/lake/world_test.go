package lake_test

// The tests of this package run the real writer and the real library on a simulated topic, bucket
// and clock.

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/iceberg-go/table"
	"github.com/apache/iceberg-go/table/compaction"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/formats"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const topicName = "orders"

// topic implements writer.Source. A cursor is the index of a record.
type topic struct {
	mu      sync.Mutex
	records []client.Record
	start   int // the records before it are trimmed
	group   int
	// passed is the group's highest position. The markers before it have expired.
	passed    int
	isDeleted bool
	schemas   []schema.Compiled // an ID is a position
	// afterCommit, if not nil, is called once, when the table's position is committed to its group.
	afterCommit func()
}

func (s *topic) add(r client.Record) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r.ID, r.Time, r.AppendTime = strconv.Itoa(len(s.records)), time.Now(), time.Now()
	if r.Value == nil && !r.Tombstone {
		r.Value = []byte(tagValue(len(s.records)))
	}
	s.records = append(s.records, r)
}

func tagValue(index int) string { return fmt.Sprintf("<value %d>", index) }

func (s *topic) write(keys ...string) {
	for _, key := range keys {
		s.add(client.Record{Key: []byte(key)})
	}
}

func (s *topic) erase(key string) {
	s.add(client.Record{Key: []byte(key), Tombstone: true, EraseMarker: true})
}

// encode registers a schema, and returns some values of it.
func (s *topic) encode(t *testing.T, of schema.Type, text string, values ...string) (all [][]byte) {
	compiled, err := formats.Compile(&schema.Source{Type: of, Text: text})
	check(t, err)
	id := schema.ID(len(s.schemas) + 1)
	s.schemas = append(s.schemas, schema.Compiled{Schema: compiled, ID: id, Type: of})
	for _, value := range values {
		data, err := compiled.AppendPayload(schema.AppendPrefix(nil, id), []byte(value), "", new(schema.Budget))
		check(t, err)
		all = append(all, data)
	}
	return all
}

func (*topic) ListTopics(context.Context) ([]string, error) { return []string{topicName}, nil }

func (s *topic) NewDecoder(ctx context.Context, report *codec.Report) *codec.Decoder {
	return codec.NewDecoderWith(ctx, report, func(name schema.Name) (schema.Compiled, error) {
		if int(name.ID) > len(s.schemas) {
			return schema.Compiled{}, errors.New("not registered")
		}
		return s.schemas[name.ID-1], nil
	})
}

func (s *topic) MoveGroup(_ context.Context, _, _, cursor string) error {
	if call := s.afterCommit; call != nil {
		s.afterCommit = nil
		call()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.group, _ = strconv.Atoi(cursor)
	s.passed = max(s.passed, s.group)
	return nil
}

func (s *topic) Consume(_ string, cfg client.ConsumeConfig) (writer.Consumer, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := &consumer{
		cfg: cfg, records: s.records, start: s.start, next: s.start, passed: s.passed, isDeleted: s.isDeleted,
	}
	if cfg.Until != (client.Start{}) {
		c.records = s.records[:s.findIndex(cfg.Until)]
	}
	if cfg.From != (client.Start{}) {
		c.next = s.findIndex(cfg.From)
	}
	return c, nil
}

// findIndex returns 0 for a position that is not a cursor.
func (s *topic) findIndex(position client.Start) int {
	i := len(s.records)
	for i > 0 && position != client.Cursor(strconv.Itoa(i)) {
		i--
	}
	return i
}

type consumer struct {
	cfg                 client.ConsumeConfig
	records             []client.Record
	start, next, passed int
	isDeleted           bool
}

func (c *consumer) Cursor() string { return strconv.Itoa(c.next) }

func (c *consumer) Records(ctx context.Context) iter.Seq2[client.Record, error] {
	return func(yield func(client.Record, error) bool) {
		if c.isDeleted {
			yield(client.Record{}, storage.ErrTopicNotFound)
			return
		}
		if c.next < c.start {
			c.cfg.OnGap(client.Gap{Offsets: int64(c.start - c.next)})
			c.next = c.start
		}
		for c.next < len(c.records) {
			c.next++
			r := c.records[c.next-1]
			isExpired := r.EraseMarker && c.next <= c.passed
			if !isExpired && !yield(r, nil) {
				return
			}
			if c.cfg.OnPage == nil {
				continue
			}
			if err := errors.Join(ctx.Err(), c.cfg.OnPage()); err != nil {
				yield(client.Record{}, err)
				return
			}
		}
	}
}

type world struct {
	t *testing.T
	topic
	store  *memstore.Store
	server *lake.Server // nil if the bucket is the catalog
	// location is the bucket's, or "" for an ordinary one.
	location string

	logMu sync.Mutex
	log   []string
}

func simulate(t *testing.T, run func(*testing.T, *world)) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{t: t, store: memstore.New(memstore.Config{})}
		defer func() {
			if t.Failed() {
				t.Log(strings.Join(w.log[max(0, len(w.log)-30):], "\n"))
			}
		}()
		run(t, w)
	})
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (w *world) say(format string, args ...any) {
	w.logMu.Lock()
	defer w.logMu.Unlock()
	w.log = append(w.log, fmt.Sprintf(format, args...))
}

func (w *world) connect(b objectstore.Bucket, send func(context.Context, func() error) error) lake.Catalog {
	root := lake.Place{Bucket: b, Location: cmp.Or(w.location, "s3://lake")}
	if w.server != nil {
		return lake.Uncompressed{w.server.Connect(root, send)}
	}
	return lake.Uncompressed{lake.NewBucketCatalog(root)}
}

func (w *world) catalog() lake.Catalog {
	return w.connect(w.store, func(_ context.Context, handle func() error) error { return handle() })
}

func (w *world) deps(c lake.Catalog) writer.Deps {
	return writer.Deps{Source: &w.topic, Catalog: c, Say: w.say, Explain: func(err error) error { return err }}
}

func (w *world) newWriter(c lake.Catalog, follow bool) *writer.Writer {
	cfg := writer.Config{Topics: flags.ParsePatterns(topicName), Follow: follow, Interval: time.Minute}
	return writer.New(cfg, w.deps(c))
}

// sync is one run without --follow.
func (w *world) sync() error {
	ctx, cancel := context.WithTimeout(w.t.Context(), time.Hour)
	defer cancel()
	return errors.Join(w.newWriter(w.catalog(), false).Run(ctx), ctx.Err())
}

// follow starts a writer, whose visits are a second apart from the test's whole minutes.
func (w *world) follow() (_ *writer.Writer, stop func()) {
	ctx, cancel := context.WithCancel(w.t.Context())
	follower := w.newWriter(w.catalog(), true)
	var running sync.WaitGroup
	running.Go(func() { _ = follower.Run(ctx) })
	synctest.Sleep(time.Second)
	return follower, func() {
		cancel()
		running.Wait()
	}
}

func (w *world) load() *lake.Table {
	w.t.Helper()
	t := lake.NewTable(w.catalog(), topicName)
	check(w.t, t.Load(w.t.Context()))
	return t
}

// engine returns the table as another engine has it.
func (w *world) engine() *table.Table {
	w.t.Helper()
	t, err := lake.OpenAsEngine(w.t.Context(), w.catalog(), topicName)
	check(w.t, err)
	return t
}

func (w *world) change(edit func(*table.Transaction) error) {
	w.t.Helper()
	tx := w.engine().NewTransaction()
	check(w.t, edit(tx))
	_, err := tx.Commit(w.t.Context())
	check(w.t, err)
}

func (w *world) update(updates ...table.Update) {
	w.t.Helper()
	check(w.t, lake.UpdateAsEngine(w.t.Context(), w.catalog(), topicName, updates))
}

// compact makes the other engine rewrite all data files.
func (w *world) compact() {
	w.t.Helper()
	cfg := compaction.DefaultConfig()
	cfg.MinInputFiles = 1
	plan, err := compaction.Analyze(w.t.Context(), w.engine(), cfg)
	check(w.t, err)
	var groups []table.CompactionTaskGroup
	for _, g := range plan.Groups {
		groups = append(groups, table.CompactionTaskGroup{PartitionKey: g.PartitionKey, Tasks: g.Tasks})
	}
	w.change(func(tx *table.Transaction) error {
		_, err := tx.RewriteDataFiles(w.t.Context(), groups, table.RewriteDataFilesOptions{})
		return err
	})
}

// readRows returns some columns of each row as JSON, in the order of the records.
func (w *world) readRows(columns ...string) (lines []string, _ error) {
	t := w.engine()
	if t.CurrentSnapshot() == nil {
		return nil, nil
	}
	_, batches, err := t.Scan(table.WithSelectedFields(append(columns, "_sequence")...)).ToArrowRecords(w.t.Context())
	if err != nil {
		return nil, err
	}
	bySequence := map[int64][]string{}
	var order []int64
	for batch, err := range batches {
		if err != nil {
			return nil, err
		}
		column := func(name string) int { return batch.Schema().FieldIndices(name)[0] }
		for i := range int(batch.NumRows()) {
			var cells []string
			for _, name := range columns {
				cells = append(cells, batch.Column(column(name)).ValueStr(i))
			}
			sequence := batch.Column(column("_sequence")).(*array.Int64).Value(i)
			bySequence[sequence] = append(bySequence[sequence], strings.Join(cells, " "))
			order = append(order, sequence)
		}
	}
	slices.Sort(order)
	for _, sequence := range slices.Compact(order) {
		lines = append(lines, bySequence[sequence]...)
	}
	return lines, nil
}

func (w *world) wantRows(want string, columns ...string) {
	w.t.Helper()
	lines, err := w.readRows(columns...)
	if got := strings.Join(lines, "; "); err != nil || got != want {
		w.t.Fatalf("the table has %s (%v)\nwant          %s", got, err, want)
	}
}

func (w *world) listObjects() (keys []string) {
	check(w.t, objectstore.Each(w.t.Context(), w.store, "", func(object objectstore.Info) error {
		keys = append(keys, object.Key)
		return nil
	}))
	return keys
}

func (w *world) readObject(key string) []byte {
	body, _, err := w.store.Get(w.t.Context(), key, objectstore.Whole)
	if err != nil {
		return nil
	}
	data, err := io.ReadAll(body)
	check(w.t, errors.Join(err, body.Close()))
	return data
}

func (w *world) writeObject(key, text string) {
	_, err := w.store.Put(w.t.Context(), key, objectstore.ContentOf([]byte(text)), objectstore.PutOptions{})
	check(w.t, err)
}

// findText returns the objects that hold a text.
func (w *world) findText(text string) []string {
	return slices.DeleteFunc(w.listObjects(), func(key string) bool {
		return !bytes.Contains(w.readWithBounds(key), []byte(text))
	})
}

func wantUnfit(t *testing.T, err error, advice string) {
	t.Helper()
	if !errors.Is(err, ledger.ErrUnfit) || !strings.Contains(err.Error(), advice) {
		t.Fatalf("got %v, want a refusal that says %q", err, advice)
	}
}
