package sim

import (
	"bytes"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
)

// selection is a read of a part of a topic, and the records that it should have.
type selection struct {
	name  string
	got   []model.Seen
	wants func(client.Record) bool
}

// seek compares reads from a time or an offset, and filtered ones, with a read of everything. It
// takes the arguments from one of the records, so that they are at a boundary.
func (r *run) seek(s step) string {
	t := r.model.Topic(s[1])
	r.finishCalls()
	r.heal(nil) // a broker that is cut off can have what the others have removed
	before := r.listRecords(t, client.ConsumeConfig{})
	values := slices.DeleteFunc(slices.Clone(before), func(o client.Record) bool { return len(o.Value) == 0 })
	if len(values) == 0 {
		return "the topic has no values"
	}
	pivot := values[r.rng.IntN(len(values))]
	selections := r.selectNatively(t, pivot)
	if pivot.Partition != nil && isPartitioned(t) {
		selections = append(selections, r.selectByOffset(t, pivot)...)
		r.searchWithKafka(t, pivot.Time)
	}
	after := r.listRecords(t, client.ConsumeConfig{}) // records can have expired meanwhile
	for _, part := range selections {
		counts := map[int]int{}
		for _, seen := range part.got {
			counts[seen.ID]++
		}
		for _, record := range values {
			remains := slices.ContainsFunc(after, func(o client.Record) bool { return o.ID == record.ID })
			id, wanted := toSeen(record).ID, part.wants(record)
			if n := counts[id]; n > 1 || (n == 1 && !wanted) || (n == 0 && wanted && remains) {
				r.violate("seek", "a read of %s %s of record %d returns record %d %d times",
					t.Name, part.name, toSeen(pivot).ID, id, n)
			}
		}
		r.checked["seek"] += len(part.got)
	}
	return ""
}

func (r *run) listRecords(t *model.Topic, cfg client.ConsumeConfig) (all []client.Record) {
	cfg.ExitAtEnd, cfg.IDs, cfg.MaxRecords = cfg.Until == client.Start{}, true, r.limits["page-records"]
	consumer, err := r.client.Consume(t.Name, cfg)
	r.must(err)
	for record, err := range consumer.Records(r.newContext()) {
		r.must(err)
		all = append(all, record)
	}
	return all
}

func (r *run) listSeen(t *model.Topic, cfg client.ConsumeConfig) (all []model.Seen) {
	for _, record := range r.listRecords(t, cfg) {
		all = append(all, toSeen(record))
	}
	return all
}

func (r *run) selectNatively(t *model.Topic, pivot client.Record) []selection {
	search := func(cfg client.SearchConfig) []model.Seen {
		found := model.Read{Reader: model.Search}
		r.must(r.collect(&found, r.client.Search(r.newContext(), t.Name, cfg), 0))
		return found.Records
	}
	filter := func(f client.Filter) []model.Seen {
		if r.rng.IntN(2) == 0 {
			return search(client.SearchConfig{Filter: f})
		}
		return r.listSeen(t, client.ConsumeConfig{Filter: f})
	}
	isEarlier := func(o client.Record) bool { return o.AppendTime.Before(pivot.AppendTime) }
	isNotEarlier := func(o client.Record) bool { return !isEarlier(o) }
	at, text, tag := client.At(pivot.AppendTime), pivot.Value[2:4], client.Header{Key: "tag", Value: []byte("ü1")}
	isFromTimestamp := func(o client.Record) bool { return !o.Time.Before(pivot.Time) }
	return []selection{
		{"from the timestamp", r.readFromTimestamp(t, pivot.Time), isFromTimestamp},
		{"from the append time", r.listSeen(t, client.ConsumeConfig{From: at}), isNotEarlier},
		{"until the append time", r.listSeen(t, client.ConsumeConfig{Until: at}), isEarlier},
		{"backward to the append time", search(client.SearchConfig{From: pivot.AppendTime}), isNotEarlier},
		{"backward from the append time", search(client.SearchConfig{Until: pivot.AppendTime}), isEarlier},
		{"by the text", filter(client.Filter{Contains: text, KeyPrefix: []byte("k")}), func(o client.Record) bool {
			return bytes.Contains(o.Value, text) && bytes.HasPrefix(o.Key, []byte("k"))
		}},
		{"from the time", filter(client.Filter{TimeFrom: pivot.Time}), isFromTimestamp},
		{
			"by a header until the time", filter(client.Filter{Headers: []client.Header{tag}, TimeUntil: pivot.Time}),
			func(o client.Record) bool { return toSeen(o).ID%6 == 3 && o.Time.Before(pivot.Time) },
		},
	}
}

func (r *run) selectByOffset(t *model.Topic, pivot client.Record) []selection {
	n := *pivot.Partition
	isFrom := func(offset int64) func(client.Record) bool {
		return func(o client.Record) bool { return *o.Partition == n && o.Offset >= offset }
	}
	starts := map[int32]kgo.Offset{}
	for other := range int32(t.Partitions) {
		starts[other] = kgo.NewOffset().AtStart()
	}
	starts[n] = kgo.NewOffset().At(pivot.Offset)
	fetched := r.readWithKafka(t, kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{t.Name: starts})).Records
	fetched = slices.DeleteFunc(fetched, func(s model.Seen) bool { return s.Place.Partition != n })

	from := client.ConsumeConfig{From: client.AtOffset(n, pivot.Offset)}
	return []selection{
		{"from the offset", r.listSeen(t, from), isFrom(pivot.Offset)},
		{"with Kafka from the offset", fetched, isFrom(pivot.Offset)},
	}
}

// readFromTimestamp returns the matches after the position of a timestamp. The first record there
// must be a match, unless one can have been removed meanwhile.
func (r *run) readFromTimestamp(t *model.Topic, at time.Time) []model.Seen {
	from, err := r.client.FindTimestamp(r.newContext(), t.Name, at)
	r.must(err)
	all := r.listSeen(t, client.ConsumeConfig{From: from})
	isEarlier := func(s model.Seen) bool { return s.Time.Before(at) }
	if len(all) > 0 && isEarlier(all[0]) && t.IsComplete() {
		r.violate("seek", "a read of %s from %v begins with the timestamp %v", t.Name, at, all[0].Time)
	}
	return slices.DeleteFunc(all, isEarlier)
}

// searchWithKafka requires the exact offsets for a timestamp, for the next millisecond, and for the
// highest timestamp, in each partition whose records do not change meanwhile.
func (r *run) searchWithKafka(t *model.Topic, at time.Time) {
	const highest = -3
	readAll := func() (all [][]client.Record) {
		for n := range int32(t.Partitions) {
			all = append(all, r.listRecords(t, client.ConsumeConfig{From: client.AtOffset(n, 0)}))
		}
		return all
	}
	queries, before := []int64{at.UnixMilli() + 1, at.UnixMilli(), highest}, readAll()
	var found [][]int64
	for _, millis := range queries {
		found = append(found, r.listOffsets(t, millis))
	}
	for n, records := range readAll() {
		if !slices.EqualFunc(records, before[n], func(a, b client.Record) bool { return a.Offset == b.Offset }) {
			continue
		}
		for i, least := range queries {
			want := int64(-1)
			for _, o := range slices.Backward(records) {
				if queries[i] == highest {
					least = max(least, o.Time.UnixMilli())
				}
				if o.Time.UnixMilli() >= least {
					want = o.Offset
				}
			}
			if found[i][n] != want {
				r.violate("seek", "ListOffsets of %s returns %d@%d for the time %d, want offset %d",
					t.Name, n, found[i][n], queries[i], want)
			}
			r.checked["seek"]++
		}
	}
}
