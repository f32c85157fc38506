package conformance

import (
	"crypto/rand"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/conformance/protocol"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const stateKey = "anna"

func (t *trial) createIndexedTopic() { t.createTopicWith(&v1.PolicySettings{KeyIndex: new(true)}) }

func (t *trial) createTopicWith(settings *v1.PolicySettings) {
	name := "p" + strings.ToLower(rand.Text())
	_, err := t.client.Admin().CreatePolicy(t.Context(), &v1.CreatePolicyRequest{Name: name, Settings: settings})
	check(t.T, err)
	_, err = t.client.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: t.topic, Policy: name})
	check(t.T, err)
}

// stateRecords returns records of stateKey. The value "deleted" stands for a tombstone.
func stateRecords(values ...string) (records []protocol.Record) {
	for _, v := range values {
		value, deleted := strings.CutPrefix(v, "deleted")
		records = append(records, protocol.Record{Key: []byte(stateKey), Value: []byte(value), Tombstone: deleted})
	}
	return records
}

func (t *trial) mustBeState(what string, got []protocol.Record, want ...string) {
	t.Helper()
	if !slices.EqualFunc(got, stateRecords(want...), func(a, b protocol.Record) bool {
		return string(a.Value) == string(b.Value) && a.Tombstone == b.Tombstone
	}) {
		t.Errorf("%s: got %+v, want %q", what, got, want)
	}
}

func (t *trial) produceIf(lastID string, values ...string) *job {
	return t.start("produce-if", job{Job: protocol.Job{LastID: lastID}, next: each(stateRecords(values...))})
}

// storedIDs returns the IDs of the records of stateKey.
func (t *trial) storedIDs() (ids []string) {
	for r, err := range t.client.History(t.Context(), t.topic, []byte(stateKey), client.HistoryConfig{}) {
		check(t.T, err)
		ids = append(ids, r.ID)
	}
	return ids
}

func refusal(lastID string) protocol.Error {
	return protocol.Error{Reason: v1.Reason_CONDITION_FAILED, Refused: true, LastID: lastID}
}

func conditionsNameTheLastRecord(t *trial) {
	t.createIndexedTopic()
	var ids []string
	mustAppend := func(lastID string, values ...string) {
		j := t.produceIf(lastID, values...)
		j.mustSucceed()
		ids = append(ids, j.ids...)
	}
	t.produceIf(strings.Repeat("A", 36), "x").mustFail(refusal(""))
	mustAppend("", "1", "2")
	t.produceIf("", "x").mustFail(refusal(ids[1]))
	t.produceIf(ids[0], "x", "y").mustFail(refusal(ids[1]))
	mustAppend(ids[1], "deleted")
	deleted := refusal(ids[2])
	deleted.LastIsTombstone = true
	t.produceIf("", "x").mustFail(deleted)
	mustAppend(ids[2], "3")
	t.mustBeState("the topic", t.read(), "1", "2", "deleted", "3")
	if stored := t.storedIDs(); !slices.Equal(ids, stored) {
		t.Errorf("returned the IDs %v, but stored %v", ids, stored)
	}
	t.sibling("plain").produceIf("", "x").mustFail(protocol.Error{Reason: v1.Reason_CONFLICT})
}

// storedAppendsAreNeverRefused changes the key, and then deletes the topic, before a retry.
func storedAppendsAreNeverRefused(t *trial) {
	t.createIndexedTopic()
	var calls atomic.Int32
	t.connectTo(startProxy(t.T, t.urls[0], func(method string) bool {
		if method != "ProduceIf" {
			return false
		}
		switch calls.Add(1) {
		case 1:
			t.write(stateRecords("other"))
		case 3:
			t.deleteTopic()
		default:
			return false
		}
		return true
	}))
	j := t.produceIf("", "1")
	j.mustSucceed()
	stored := t.storedIDs()
	if len(stored) != 2 || !slices.Equal(j.ids, stored[:1]) {
		t.Fatalf("returned the IDs %v, but stored %v", j.ids, stored)
	}
	t.produceIf(stored[1], "2").mustFail(protocol.Error{Reason: v1.Reason_TOPIC_NOT_FOUND, Unknown: true})
}

// concurrentIncrementsAreExact shares one client, and loses every third response.
func concurrentIncrementsAreExact(t *trial) {
	t.createIndexedTopic()
	var calls atomic.Int32
	t.connectTo(startProxy(t.T, t.urls[0], func(method string) bool {
		return method == "ProduceIf" && calls.Add(1)%3 == 1
	}))
	const count = 8
	t.start("increment", job{Job: protocol.Job{Count: count}}).mustSucceed()
	var want []string
	for n := range count {
		want = append(want, fmt.Sprint(n+1))
	}
	t.mustBeState("the counter", t.read(), want...)
}

func tombstonesDifferFromEmptyValues(t *trial) {
	t.createTopic(1)
	all := []string{"1", "", "deleted"}
	t.start("produce", job{next: each(stateRecords(all...))}).mustSucceed()
	t.mustBeState("the topic", t.read(), all...)
	spec := protocol.Job{ExitAtEnd: true, Filter: &protocol.Filter{Key: []byte(stateKey)}}
	for op, want := range map[string][]string{"consume": all, "history": all, "get": {"deleted"}} {
		var got []protocol.Record
		t.start(op, job{Job: spec, handle: func(r protocol.Record) protocol.Action {
			got = append(got, r)
			return ""
		}}).mustSucceed()
		t.mustBeState(op, got, want...)
	}
	dead := t.sibling("dead")
	t.start("group", job{
		Job:    protocol.Job{ExitAtEnd: true, MaxAttempts: 1, DeadLetterTopic: dead.topic},
		handle: func(protocol.Record) protocol.Action { return protocol.Throw },
	}).mustSucceed()
	t.mustBeState("the dead letters", dead.read(), all...)
}

// consumeAll reads the topic with the SDK.
func (t *trial) consumeAll() (got []protocol.Record) {
	t.start("consume", job{Job: protocol.Job{ExitAtEnd: true}, handle: func(r protocol.Record) protocol.Action {
		got = append(got, r)
		return ""
	}}).mustSucceed()
	return got
}

func nullsCanBeWrittenAgain(t *trial) {
	inv.Covers(t.T, "INV-F7")
	t.createTopic(1)
	headers := []protocol.Header{{Key: "null", Value: []byte{}, Null: true}, {Key: "empty", Value: []byte{}}}
	t.start("produce", job{next: each([]protocol.Record{{Value: []byte{}, Tombstone: true, Headers: headers}})}).
		mustSucceed()
	dead := t.sibling("dead")
	t.start("group", job{
		Job:    protocol.Job{ExitAtEnd: true, MaxAttempts: 1, DeadLetterTopic: dead.topic},
		handle: func(protocol.Record) protocol.Action { return protocol.Throw },
	}).mustSucceed()
	for what, got := range map[string][]protocol.Record{
		"stored": t.read(), "consumed": t.consumeAll(), "dead letter": dead.read(),
	} {
		if len(got) != 1 || got[0].Key != nil || !got[0].Tombstone || len(got[0].Headers) < 2 ||
			!got[0].Headers[0].Null || got[0].Headers[1].Null {
			t.Errorf("%s: got %+v", what, got)
		}
	}
}

// recordsFollowThePartitionerOrNameTheirPartition loses every second response. The value of each
// record is the partition that it belongs in.
func recordsFollowThePartitionerOrNameTheirPartition(t *trial) {
	const count = 3
	_, err := t.client.Admin().CreateTopic(t.Context(),
		&v1.CreateTopicRequest{Name: t.topic, KafkaPartitions: count, Partitioner: "crc32"})
	check(t.T, err)
	var records []protocol.Record
	for i := range int32(12) {
		key := fmt.Append(nil, i/2)
		r := protocol.Record{Key: key, Value: fmt.Append(nil, crc32.ChecksumIEEE(key)%count)}
		if i%2 == 0 {
			r.Partition, r.Value = new(i%count), fmt.Append(nil, i%count)
		}
		records = append(records, r)
	}
	var calls atomic.Int32
	t.connectTo(startProxy(t.T, t.urls[0], func(method string) bool {
		return strings.HasPrefix(method, "Produce") && calls.Add(1)%2 == 1
	}))
	t.start("produce", job{next: each(records)}).mustSucceed()
	got := t.consumeAll()
	if len(got) != len(records) || slices.ContainsFunc(got, func(r protocol.Record) bool {
		return r.Partition == nil || fmt.Sprint(*r.Partition) != string(r.Value)
	}) {
		t.Errorf("got %+v", got)
	}
}

// groupsResumeWithinCompactedRecords stops a member between records whose offsets are not adjacent.
func groupsResumeWithinCompactedRecords(t *trial) {
	t.createTopicWith(&v1.PolicySettings{Compaction: new(true)})
	var records []protocol.Record
	for i, key := range "aaabbbcccddd" {
		records = append(records, protocol.Record{Key: []byte(string(key)), Value: fmt.Append(nil, i)})
	}
	t.write(records)
	_, err := t.client.Compaction().CompactTopic(t.Context(), &v1.CompactTopicRequest{Topic: t.topic})
	check(t.T, err)
	testwait.Until(t.T, "the topic is compacted", func() bool { return len(t.read()) == 4 })
	var got []protocol.Record
	for range 2 {
		t.start("group", job{Job: protocol.Job{ExitAtEnd: true}, handle: func(r protocol.Record) protocol.Action {
			if got = append(got, r); len(got) == 2 {
				return protocol.Stop
			}
			return ""
		}}).mustSucceed()
	}
	t.mustBeState("the group", got, "2", "5", "8", "11")
}
