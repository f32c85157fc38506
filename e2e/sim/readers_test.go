package sim

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"slices"
	"strings"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const nativeGroup = "native"

// exitGap is the exit code of an export that retention has overtaken.
const exitGap = 8

func toSeen(r client.Record) model.Seen {
	s := model.Seen{Key: string(r.Key), Value: string(r.Value)}
	if len(r.Headers) > 0 {
		s.ID = number(string(r.Headers[0].Value))
	}
	return s
}

// collect adds records to read, up to a limit unless that is 0.
func (r *run) collect(read *model.Read, records iter.Seq2[client.Record, error], limit int) {
	for record, err := range records {
		if err != nil {
			r.must(fmt.Errorf("%s: %w", read.Reader, err))
		}
		read.Records = append(read.Records, toSeen(record))
		if read.Partial = len(read.Records) == limit; read.Partial {
			return
		}
	}
}

func (r *run) compare(t *model.Topic, read model.Read) {
	r.must(t.Check(read))
	r.checked[read.Reader] += len(read.Records)
}

func (r *run) checkStep(s step) string {
	r.checkTopic(r.model.Topic(s[1]))
	return ""
}

// checkTopic uses every reader that keeps no position.
func (r *run) checkTopic(t *model.Topic) {
	r.consume(t)
	found := model.Read{Reader: model.Search}
	r.collect(&found, r.client.Search(r.newContext(), t.Name, client.SearchConfig{}), 0)
	slices.Reverse(found.Records)
	r.compare(t, found)
	for _, key := range keys {
		history := model.Read{Reader: model.History, Key: key}
		r.collect(&history, r.client.History(r.newContext(), t.Name, []byte(key), client.HistoryConfig{}), 0)
		r.compare(t, history)
		r.lookUp(t, key)
	}
	r.compare(t, r.export(t))
	if t.Partitions > 0 {
		r.consumeWithKafka(t)
	}
}

// consume checks a new consumer, and returns the number of records.
func (r *run) consume(t *model.Topic) int {
	consumer, err := r.client.Consume(t.Name, client.ConsumeConfig{ExitAtEnd: true})
	r.must(err)
	read := model.Read{Reader: model.Consumer}
	r.collect(&read, consumer.Records(r.newContext()), 0)
	r.compare(t, read)
	return len(read.Records)
}

// lookUp checks a read by key, and returns the broker's ID of the record, or "".
func (r *run) lookUp(t *model.Topic, key string) string {
	record, found, err := r.client.Get(r.newContext(), t.Name, []byte(key))
	r.must(err)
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
		Key, Value string
		Headers    []struct{ Value string }
	}
	to := r.world.Bucket(r.uniqueName("export"))
	r.command([]string{"export", t.Name, "--format", "jsonl", "--to", to.URL}, exitGap)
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
	read := model.Read{Reader: model.Export}
	for _, row := range rows {
		s := model.Seen{Key: row.Key, Value: row.Value}
		if len(row.Headers) > 0 {
			s.ID = number(row.Headers[0].Value)
		}
		read.Records = append(read.Records, s)
	}
	return read
}

func (r *run) resumeCursor(s step) string {
	t, cfg := r.model.Topic(s[1]), client.ConsumeConfig{ExitAtEnd: true}
	if r.cursors[t] != "" {
		cfg.From = client.Cursor(r.cursors[t])
	}
	consumer, err := r.client.Consume(t.Name, cfg)
	r.must(err)
	read := model.Read{Reader: model.Cursor}
	r.collect(&read, consumer.Records(r.newContext()), number(s[2]))
	r.compare(t, read)
	t.Commit(read, true)
	r.cursors[t] = consumer.Cursor()
	return ""
}

// consumeInGroup commits each record.
func (r *run) consumeInGroup(s step) string {
	t, ctx, received := r.model.Topic(s[1]), r.newContext(), 0
	member, err := r.client.ConsumeGroup(t.Name, nativeGroup,
		client.GroupConfig{Name: "member", ExitAtEnd: true, Commit: client.CommitManual})
	r.must(err)
	defer member.Leave(ctx) // if that fails, the next member replaces it
	for record, err := range member.Records(ctx) {
		r.must(err)
		read := model.Read{Reader: model.Group, Records: []model.Seen{toSeen(record)}, Partial: true}
		r.compare(t, read)
		t.Commit(read, member.Commit(ctx) == nil)
		if received++; received == number(s[2]) {
			return ""
		}
	}
	r.compare(t, model.Read{Reader: model.Group})
	return ""
}

func (r *run) rewindGroups(s step) string {
	t := r.model.Topic(s[1])
	groups := call(r, r.client.Groups().ListGroups, &v1.ListGroupsRequest{Topic: t.Name}).GetGroups()
	groups = slices.DeleteFunc(groups, func(g *v1.GroupSummary) bool {
		return g.Kafka && (g.Members > 0 || t.Partitions == 0)
	})
	if len(groups) == 0 {
		return "the topic has no idle group"
	}
	for _, g := range groups {
		r.must(r.retry(s[2]+" group "+g.Name, func(ctx context.Context) (err error) {
			if s[2] == "reset" {
				_, err = r.client.ResetGroup(ctx, t.Name, g.Name, client.GroupReset{To: client.Earliest(), Force: true})
				return err
			}
			_, err = r.client.Groups().
				DeleteGroup(ctx, &v1.DeleteGroupRequest{Topic: t.Name, Group: g.Name, Force: true})
			return ignoreNotFound(err)
		}))
		t.Rewind(map[bool]model.Reader{false: model.Group, true: model.KafkaGroup}[g.Kafka], true)
	}
	return ""
}

// ignoreNotFound accepts the retry of a deletion.
func ignoreNotFound(err error) error {
	if err != nil && client.AsError("", err).Code == connect.CodeNotFound {
		return nil
	}
	return err
}
