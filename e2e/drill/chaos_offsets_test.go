package drill

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
)

// offsets extends the checker of a partitioned topic to Kafka's offsets. The history's lock guards
// it.
type offsets struct {
	*view
	records map[place]string // acknowledged or fetched
	places  map[string]place // the inverse
	ends    map[int32]int64  // by partition, the highest end offset that a client knows of
	commits map[int32][]*commit
	acks    int // counts the acknowledged commits, and is their clock
}

type place struct {
	partition int32
	offset    int64
}

// commit is one attempt. Without an acknowledgement, it can take effect at any later time.
type commit struct {
	offset     int64
	acked      bool
	replacedAt int // 0 until a commit is acknowledged that began after this one was
}

func newOffsets(h *history, partitions int32) *offsets {
	o := &offsets{
		view: h.newView("offsets"), records: map[place]string{}, places: map[string]place{},
		ends: map[int32]int64{}, commits: map[int32][]*commit{},
	}
	h.partitioned = true
	for p := range partitions {
		o.addPartition(p)
	}
	return o
}

func (o *offsets) addPartition(p int32) {
	o.h.mu.Lock()
	defer o.h.mu.Unlock()
	o.ends[p] = 0
	o.commits[p] = []*commit{{offset: -1, acked: true}}
}

// knowledge is what clients knew before a request, and what its response must therefore reflect.
type knowledge struct {
	ends map[int32]int64 // has every partition
	acks int
}

func (o *offsets) copyKnowledge() knowledge {
	o.h.mu.Lock()
	defer o.h.mu.Unlock()
	return knowledge{maps.Clone(o.ends), o.acks}
}

// checkPlace takes an acknowledged or a fetched record (INV-W1, INV-W2).
func (o *offsets) checkPlace(r *kgo.Record) {
	o.h.mu.Lock()
	defer o.h.mu.Unlock()
	if r.Offset < 0 && o.h.converts { // the topic was elastic
		return
	}
	at, record := place{r.Partition, r.Offset}, fmt.Sprintf("%s %s", r.Key, r.Value)
	if other, known := o.records[at]; known && other != record {
		o.reportViolation("%+v names two records: %q and %q", at, other, record)
	}
	if other, known := o.places[record]; known && other != at && !o.h.converts {
		o.reportViolation("record %q has two offsets: %+v and %+v", record, other, at)
	}
	o.records[at], o.places[record] = record, at
	o.ends[at.partition] = max(o.ends[at.partition], at.offset+1)
}

// checkListedEnd takes a result of ListOffsets (INV-W1).
func (o *offsets) checkListedEnd(before knowledge, end place) {
	o.h.mu.Lock()
	defer o.h.mu.Unlock()
	if end.offset < before.ends[end.partition] {
		o.reportViolation("the end fell from %d to %+v", before.ends[end.partition], end)
	}
	o.ends[end.partition] = max(o.ends[end.partition], end.offset)
}

// compareWithEnds returns an error unless a consumer has reached every known end (INV-W3).
func (o *offsets) compareWithEnds(next map[int32]int64) error {
	for p, end := range o.copyKnowledge().ends {
		if next[p] < end {
			return fmt.Errorf("the consumer of partition %d stays at %d, below the end %d", p, next[p], end)
		}
	}
	return nil
}

// recordCommit is called before a commit is sent, and its result once it is acknowledged.
func (o *offsets) recordCommit(at place) (recordAck func()) {
	o.h.mu.Lock()
	defer o.h.mu.Unlock()
	c, earlier := &commit{offset: at.offset}, o.commits[at.partition]
	o.commits[at.partition] = append(earlier, c)
	replaced := slices.DeleteFunc(slices.Clone(earlier), func(c *commit) bool { return !c.acked || c.replacedAt > 0 })
	return func() {
		o.h.mu.Lock()
		defer o.h.mu.Unlock()
		o.acks++
		c.acked = true
		for _, old := range replaced {
			old.replacedAt = o.acks
		}
	}
}

// checkCommitted takes a result of OffsetFetch (INV-W4).
func (o *offsets) checkCommitted(before knowledge, at place) {
	o.h.mu.Lock()
	defer o.h.mu.Unlock()
	if !slices.ContainsFunc(o.commits[at.partition], func(c *commit) bool {
		return c.offset == at.offset && (c.replacedAt == 0 || c.replacedAt > before.acks)
	}) {
		o.reportViolation("a commit is lost: the group is at %+v", at)
	}
}

// checkOutcome takes the error of a valid read, and reports whether it is nil (INV-W4).
func (o *offsets) checkOutcome(err error) bool {
	o.h.mu.Lock()
	defer o.h.mu.Unlock()
	if code, ok := errors.AsType[*kerr.Error](err); ok && (!code.Retriable || code == kerr.UnknownTopicOrPartition) {
		o.reportViolation("final error for a valid read: %v", err)
	}
	return err == nil
}

// TestChaosCheckerFindsWrongOffsets is the negative control of offsets. A step of a script has a
// verb and a number; a and b are records, and "ask" starts a request.
func TestChaosCheckerFindsWrongOffsets(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-H1")
	for script, want := range map[string]string{
		"a 0, b 5, a 0, ask, end 9, stop 9":              "",
		"a 0, b 0":                                       "two records",
		"a 0, a 1":                                       "two offsets",
		"a -1, a 0":                                      "two offsets",
		"convert, a -1, b -1, a 0, a 1":                  "",
		"convert, a 0, b 0":                              "two records",
		"ask, a 0, end 0":                                "",
		"a 0, ask, end 0":                                "end fell",
		"end 9, ask, end 8":                              "end fell",
		"a 0, end 9, stop 1":                             "below the end",
		"ask, commit 1, ack 1, group -1, group 1":        "",
		"commit 1, ack 1, ask, group -1":                 "commit is lost",
		"commit 1, ask, group 2":                         "commit is lost",
		"commit 1, commit 2, ack 1, ack 2, ask, group 1": "",
		"commit 1, ack 1, commit 2, ack 2, ask, group 1": "commit is lost",
		"error 0, error 6":                               "",
		"error 1":                                        "OFFSET_OUT_OF_RANGE",
		"error 3":                                        "UNKNOWN_TOPIC_OR_PARTITION",
	} {
		found := ""
		o := newOffsets(newHistory("t", func(format string, args ...any) { found += fmt.Sprintf(format, args...) }), 1)
		before, acks := o.copyKnowledge(), map[place]func(){}
		for step := range strings.SplitSeq(script, ",") {
			verb, at := "", place{}
			switch _, _ = fmt.Sscan(step, &verb, &at.offset); verb {
			case "convert":
				o.h.converts = true
			case "ask":
				before = o.copyKnowledge()
			case "end":
				o.checkListedEnd(before, at)
			case "stop":
				if err := o.compareWithEnds(map[int32]int64{0: at.offset}); err != nil {
					found += err.Error()
				}
			case "commit":
				acks[at] = o.recordCommit(at)
			case "ack":
				acks[at]()
			case "group":
				o.checkCommitted(before, at)
			case "error":
				o.checkOutcome(kerr.ErrorForCode(int16(at.offset)))
			default:
				o.checkPlace(&kgo.Record{Value: []byte(verb), Offset: at.offset})
			}
		}
		if !strings.Contains(found, want) || want == "" && found != "" {
			t.Errorf("%s: found %q, want %q", script, found, want)
		}
	}
}
