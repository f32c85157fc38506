package sim

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// The default limits of a record (reference/limits.md).
const maxRecordBytes, maxKeyBytes = 1 << 20, 64 << 10

// produceEmpty writes null and empty keys and values.
func (r *run) produceEmpty(s step) string {
	t, route := r.model.Topic(s[1]), model.Native
	if s[3] == "kafka" {
		route = model.Murmur2
	}
	records := []*model.Record{
		t.Write("", r.newValue(), route), t.Write("", model.Empty, route), t.Write("", "", route),
		t.Write(model.Empty, r.newValue(), route), t.Write(s[2], model.Empty, route),
	}
	r.sendBy(s[3], t, records...)
	r.lookUp(t, model.Empty)
	return ""
}

func (r *run) sendBy(way string, t *model.Topic, records ...*model.Record) {
	switch way {
	case "native":
		r.send(t, records...)
	case "kafka":
		r.sendWithKafka(t, records...)
	case "transact":
		t.Transactional = true
		r.must(r.client.Transact(r.newContext(), client.Write{Topic: t.Name, Records: toNative(records...)}))
	}
}

// produceMaximal writes the largest key and the largest record. One more byte must be refused.
func (r *run) produceMaximal(s step) string {
	t, remove := r.createOwn(1, &v1.PolicySettings{Tiering: new(false)})
	defer remove()
	largest := t.Write("k0", r.newValue(), model.Native)
	largest.Value += strings.Repeat(".", maxRecordBytes-largest.Size())
	r.sendBy(s[1], t, largest, t.Write(strings.Repeat("k", maxKeyBytes), r.newValue(), model.Native))
	beyond := t.Stage("k0", r.newValue(), model.Native)
	beyond.Value += strings.Repeat(".", maxRecordBytes+1-beyond.Size())
	writes := []*v1.TopicWrite{{Topic: t.Name, Records: toMessages(beyond)}}
	_, err := try(r, r.client.Transactions().Transact, &v1.TransactRequest{Writes: writes})
	if err == nil || client.AsError("", err).Reason != v1.Reason_LIMIT_EXCEEDED {
		r.violate("limit", "the write of a record of %d bytes has returned %v", beyond.Size(), err)
	}
	r.consume(t)
	r.lookUp(t, "k0")
	r.compare(t, r.readWithKafka(t))
	return ""
}

// storeLargeRecords raises the limit of a compacted topic, writes large records among small ones,
// and lowers the limit again. The stored records must outlast that.
func (r *run) storeLargeRecords(s step) string {
	const limit = maxRecordBytes + 128<<10
	if r.limits["bucket.cache-bytes"] > 0 && r.limits["bucket.chunk-bytes"] > 0 {
		// The chunks of a record evict each other, so each can need a request of its own. In
		// production, a record has at most nine chunks. Here it would have up to a thousand.
		return "the chunks and the cache of the bucket are too small"
	}
	r.heal(nil) // a broker that is cut off learns of a lower limit late
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{Compaction: new(true), KeyIndex: new(r.isOneIn(2))})
	defer remove()
	setLimit := func(bytes int) {
		if s[2] != "policy" {
			r.override(step{"", t.Name, fmt.Sprint("max.message.bytes=", bytes), s[2]})
			return
		}
		settings := &v1.PolicySettings{RecordMaxBytes: new(uint64(bytes))}
		call(r, r.admin.UpdatePolicy, &v1.UpdatePolicyRequest{Name: t.Policy, Settings: settings})
	}
	ways := "native transact"
	if t.Partitions == 1 { // with more, Kafka producers would choose other partitions for the keys
		ways += " kafka"
	}
	requireRefusal := func(bytes int) {
		beyond := t.Stage("k0", r.newValue(), model.Native)
		beyond.Value += strings.Repeat(".", bytes-beyond.Size())
		err := r.sendInvalid(r.choose(ways), t, []*model.Record{beyond})
		if !errors.Is(err, client.ErrTooLarge) && !errors.Is(err, kerr.MessageTooLarge) {
			r.violate("limit", "the write of a record of %d bytes has returned %v", bytes, err)
		}
	}
	setLimit(limit)
	longKey := strings.Repeat("k", 3*maxKeyBytes)
	for _, key := range []string{"k0", longKey, pick(r.rng, keys)} {
		r.send(t, r.newRecords(t, "k1", 2, model.Native)...)
		large := t.Write(key, r.newValue(), model.Native)
		large.Value += strings.Repeat(".", maxRecordBytes+1-large.Size())
		r.sendBy(r.choose(ways), t, large)
		r.causeEvent(t, "none seal flush crash fail-over cursor group")
	}
	requireRefusal(limit + 1)
	setLimit(maxRecordBytes)
	r.world.Sleep(failoverTime / 4)
	requireRefusal(limit - 1<<10)
	r.compact(step{"", t.Name})
	r.awaitRewrites(t)
	t.CompletePass()
	r.lookUp(t, longKey)
	r.checkOwn(t)
	return ""
}

// floodLanes sends more transactions to a blocked topic than can be published at a time. Those of
// another topic must still commit.
func (r *run) floodLanes(s step) string {
	lanes := r.limits["transaction.lanes"]
	if lanes == 0 {
		return "there are too many lanes"
	}
	r.heal(nil)
	blocked, remove := r.createOwn(0,
		&v1.PolicySettings{ReplicationFactor: new(int32(1)), MinReplicas: new(int32(1)), Tiering: new(false)})
	defer remove()
	r.sendBy("transact", blocked, r.newRecords(blocked, "k0", 1, model.Native)...)
	r.world.Kill(r.listReplicas(blocked)...)
	r.transact(step{"", s[1], s[1], "k0", "1", "value"}) // the other ranges have failed over
	req := &v1.TransactRequest{Writes: []*v1.TopicWrite{{Topic: blocked.Name, Records: []*v1.Record{{}}}}}
	for range 4 {
		ctx, cancel := context.WithTimeout(r.t.Context(), 2*time.Second)
		var callers sync.WaitGroup
		for range lanes / 2 {
			callers.Go(func() { _, _ = r.client.Transactions().Transact(ctx, req) }) // they time out or are refused
			// The margin for simultaneous commits is larger than the reduced number of lanes.
			r.world.Sleep(20 * time.Millisecond)
		}
		callers.Wait()
		cancel()
	}
	skipped := r.transact(step{"", s[1], s[1], "k0", "4", "value"})
	// An ordinary deletion would wait for the blocked commits.
	_, err := try(r, r.admin.DeleteTopic, &v1.DeleteTopicRequest{Name: blocked.Name, FlushTimeout: durationpb.New(0)})
	r.must(ignoreNotFound(err))
	return skipped
}

// fillDisks leaves six reserves free on each disk, and commits a transaction of some half reserves.
// Unless it is refused, it must finish.
func (r *run) fillDisks(s step) string {
	reserve := r.limits["disk-reserve"]
	if reserve == 0 {
		return "the disks are too large"
	}
	r.heal(nil)
	r.awaitRedundancy()
	t, remove := r.createOwn(0, &v1.PolicySettings{Tiering: new(false)})
	r.sendBy("transact", t, r.newRecords(t, "k0", 1, model.Native)...)
	for _, b := range r.cluster.Running() {
		b.Data.FillUntil(int64(6 * reserve))
	}
	r.world.Sleep(5 * time.Second) // for the reports of the disks
	var records []*model.Record
	for range 2 * number(s[1]) {
		records = append(records, t.Write("k0", r.newValue()+strings.Repeat(".", reserve/4), model.Native))
	}
	// The client repeats a refused transaction until its delivery timeout.
	sdk := r.newClientOf(adminUser, client.Config{Compression: "none", DeliveryTimeout: requestTimeout})
	defer sdk.Close(r.newContext())
	err := sdk.Transact(r.newContext(), client.Write{Topic: t.Name, Records: toNative(records...)})
	if err != nil && client.AsError("", err).Reason == v1.Reason_DISK_FULL {
		fmt.Print(" (refused)")
		for _, record := range records {
			t.Refuse(record)
		}
	} else {
		r.must(err)
	}
	r.consume(t)
	remove()
	r.heal(nil)
	r.world.Sleep(5 * time.Second)
	return ""
}
