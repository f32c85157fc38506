package sim

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// collect adds records to read, up to a limit unless that is 0.
func (r *run) collect(read *model.Read, records iter.Seq2[client.Record, error], limit int) error {
	began := time.Now()
	for record, err := range records {
		if err != nil {
			return fmt.Errorf("%s: %w", read.Reader, err)
		}
		read.Records = append(read.Records, toSeen(record))
		if read.Partial = len(read.Records) == limit; read.Partial {
			break
		}
	}
	return r.checkTime("the "+string(read.Reader), began, callTime, nil)
}

func (r *run) compare(t *model.Topic, read model.Read) {
	r.must(t.Check(read))
	r.checked[read.Reader] += len(read.Records)
}

func (r *run) checkStep(s step) string {
	r.checkTopic(r.model.Topic(s[1]))
	r.checkSchemas()
	return ""
}

// checkTopic uses every reader that keeps no position.
func (r *run) checkTopic(t *model.Topic) {
	r.consume(t)
	var reads []model.Read
	compare := func(read model.Read) {
		r.compare(t, read)
		reads = append(reads, read)
	}
	compareFeed := r.readFeed(t, model.Feed, "")
	found := model.Read{Reader: model.Search}
	r.must(r.collect(&found, r.client.Search(r.newContext(), t.Name, client.SearchConfig{}), 0))
	slices.Reverse(found.Records)
	compare(found)
	compareFeed(found)
	for _, key := range keys {
		history := model.Read{Reader: model.History, Selects: func(other string) bool { return other == key }}
		r.must(r.collect(&history, r.client.History(r.newContext(), t.Name, []byte(key), client.HistoryConfig{}), 0))
		compare(history)
		r.lookUp(t, key)
	}
	compare(r.export(t))
	if t.Partitions > 0 {
		compare(r.readWithKafka(t))
	}
	if t.MayShrink() && !r.faulty { // a broker that is cut off can have what the others have removed
		last, err := r.readAll(t.Name)
		r.must(err)
		r.must(t.CheckAgreement(reads, last))
	}
}

// checkPositions lets every reader that keeps a position read the rest.
func (r *run) checkPositions(t *model.Topic) {
	r.resumeCursor(step{"", t.Name, "all"})
	r.consumeInGroup(step{"", t.Name, "all"})
	if isPartitioned(t) {
		r.catchUpKafkaGroup(t)
	}
}

// readFrom returns what a consumer gets before any error, up to a limit unless that is 0.
func (r *run) readFrom(topic string, read *model.Read, cfg client.ConsumeConfig, limit int) (cursor string, _ error) {
	cfg.ExitAtEnd, cfg.OnGap = true, func(g client.Gap) { read.Gap, read.Loss = true, read.Loss || g.Lost }
	cfg.IDs, cfg.MaxRecords = true, cmp.Or(cfg.MaxRecords, r.limits["page-records"])
	consumer, err := r.zoneClients[r.pickZone()].Consume(topic, cfg)
	r.must(err)
	err = r.collect(read, consumer.Records(r.newContext()), limit)
	read.Partial = read.Partial || err != nil
	return consumer.Cursor(), err
}

// readAll returns what a new consumer gets before any error.
func (r *run) readAll(topic string) (model.Read, error) {
	read := model.Read{Reader: model.Consumer}
	_, err := r.readFrom(topic, &read, client.ConsumeConfig{}, 0)
	return read, err
}

// consume checks a new consumer, and returns the number of records.
func (r *run) consume(t *model.Topic) int {
	read, err := r.readAll(t.Name)
	r.must(err)
	r.compare(t, read)
	return len(read.Records)
}

// isRefusedLookup reports whether a broker may refuse to name a key's last record, and has.
func isRefusedLookup(t *model.Topic, key string, err error) bool {
	return err != nil && client.AsError("", err).Reason == v1.Reason_DATA_TRIMMED && t.MayRefuseLookup(key)
}

// lookUp checks a read by key, and returns the broker's ID of the record, or "".
func (r *run) lookUp(t *model.Topic, key string) string {
	began := time.Now()
	record, found, err := r.client.Get(r.newContext(), t.Name, model.ToBytes(key))
	if isRefusedLookup(t, key, err) {
		return ""
	}
	r.must(r.checkTime("a lookup", began, callTime, err))
	var seen *model.Seen
	if found {
		seen = new(toSeen(record))
		r.checked["lookup"]++
	}
	r.must(t.CheckLookup(key, seen))
	return record.ID
}

func (r *run) export(t *model.Topic) model.Read {
	type row struct {
		Sequence   int64
		ID         string
		Key, Value *string
		Time       time.Time
		AppendTime time.Time `json:"append_time"`
		Headers    []struct {
			Key   string
			Value *string
		}
	}
	to := r.world.Bucket(r.uniqueName("export"))
	code := r.command(commandTime, []string{"export", t.Name, "--format", "jsonl", "--to", to.URL}, exitGap)
	var rows []row
	for name, data := range r.readObjects(to) {
		if !strings.HasPrefix(name, "date=") {
			continue
		}
		for line := range bytes.Lines(data) {
			rows = append(rows, row{})
			r.must(json.Unmarshal(line, &rows[len(rows)-1]))
		}
	}
	slices.SortFunc(rows, func(a, b row) int { return cmp.Compare(a.Sequence, b.Sequence) })
	read := model.Read{Reader: model.Export, Gap: code == exitGap}
	for i, row := range rows {
		if i > 0 && row.Sequence == rows[i-1].Sequence {
			r.violate("order", "two rows of the export of %s have the sequence %d", t.Name, row.Sequence)
		}
		record := client.Record{
			Key: toBytes(row.Key), Value: toBytes(row.Value), Tombstone: row.Value == nil, NullHeaders: true,
			ID: row.ID, Time: row.Time, AppendTime: row.AppendTime,
		}
		for _, h := range row.Headers {
			record.Headers = append(record.Headers, client.Header{Key: h.Key, Value: toBytes(h.Value)})
		}
		read.Records = append(read.Records, toSeen(record))
	}
	return read
}

func toBytes(text *string) []byte {
	if text == nil {
		return nil
	}
	return []byte(*text)
}

// copyNulls runs `malachi copy` on a topic with null and empty fields in each partition.
func (r *run) copyNulls(s step) string {
	from, to, partitions := r.uniqueName("nulls"), r.uniqueName("nulls"), int32(number(s[1]))
	for _, name := range []string{from, to} {
		call(r, r.admin.CreateTopic,
			&v1.CreateTopicRequest{Name: name, Nonce: name, Policy: "forever", KafkaPartitions: partitions})
	}
	format := func(record client.Record, partition *int32) string {
		text := fmt.Sprintf("key %q, null key %v, null value %v", record.Key, record.Key == nil, record.Tombstone)
		for _, h := range record.Headers {
			text += fmt.Sprintf(", null header %v", record.IsNull(h))
		}
		if partition != nil {
			text += fmt.Sprint(", partition ", *partition)
		}
		return text
	}
	headers := []client.Header{{Key: "null"}, {Key: "empty", Value: []byte{}}}
	want, got := map[string]bool{}, map[string]bool{} // a repeated command can copy a record twice
	for i, key := range [][]byte{nil, nil, {}, {}, []byte("k"), []byte("k")} {
		record := client.Record{Key: key, Tombstone: i%2 == 0, Headers: headers, NullHeaders: true}
		if partitions > 0 {
			record.ToPartition = new(int32(i) % partitions)
		}
		r.must(r.write(r.client, from, record))
		want[format(record, record.ToPartition)] = true
	}
	r.command(commandTime, []string{"copy", from, to})
	consumer, err := r.client.Consume(to, client.ConsumeConfig{ExitAtEnd: true})
	r.must(err)
	for record, err := range consumer.Records(r.newContext()) {
		r.must(err)
		got[format(record, record.Partition)] = true
	}
	if !maps.Equal(got, want) {
		r.violate("copy", "a copy has %q instead of %q", slices.Sorted(maps.Keys(got)), slices.Sorted(maps.Keys(want)))
	}
	r.must(r.delete(from))
	r.must(r.delete(to))
	return ""
}

func (r *run) resumeCursor(s step) string {
	t, cfg, read := r.model.Topic(s[1]), client.ConsumeConfig{}, model.Read{Reader: model.Cursor}
	if r.cursors[t] != "" {
		cfg.From = client.Cursor(r.cursors[t])
	}
	compareFeed := r.readFeed(t, model.Cursor, r.cursors[t])
	cursor, err := r.readFrom(t.Name, &read, cfg, number(s[2]))
	r.must(err)
	r.compare(t, read)
	compareFeed(read)
	t.Commit(read, true)
	r.cursors[t] = cursor
	return ""
}
