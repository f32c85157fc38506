package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// These exercises check that compaction, retention and trims remove exactly the right records.

// tableKeys are more than a reduced key map holds.
var tableKeys = append(strings.Fields("k0 k1 k2 k3 k4 k5 k6 k7 k8 k9 k10"), model.Empty)

// maintainTable alternates writes and compaction passes. With "named", a key can be in several
// partitions.
func (r *run) maintainTable(s step) string {
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{
		Compaction: new(true), KeyIndex: new(r.isOneIn(2)), TombstoneRetention: parseAge(s[3]),
	})
	defer remove()
	if r.isOneIn(4) {
		r.override(step{"", t.Name, "min.compaction.lag.ms=5000", "native"})
	}
	events := "none seal cursor " + r.choose("reshape reshape erase group") + " " + r.choose("reshape erase group seal")
	if isPartitioned(t) && r.isOneIn(3) { // this group holds all later tombstones back
		r.writeRows(t, s[2] == "named")
		r.catchUpKafkaGroup(t)
	}
	var replicas []func()
	for range 3 {
		for range 1 + r.rng.IntN(3) {
			r.writeRows(t, s[2] == "named")
			replicas = append(replicas, r.copyTable(t))
			r.causeEvent(t, events)
		}
		checkGrace := r.watchObjects(t)
		r.compact(step{"", t.Name})
		r.sleepUpTo(6 * time.Second)
		r.consume(t)
		r.awaitRewrites(t)
		t.CompletePass()
		r.sleepUpTo(4 * time.Second)
		r.consume(t)
		if !strings.Contains(events, "erase") {
			checkGrace()
		}
		for _, key := range tableKeys {
			r.lookUp(t, key)
		}
	}
	r.await("the purge of tombstones", func(context.Context) error {
		r.consume(t)
		if t.AwaitsPurge() {
			return errNotYet
		}
		return nil
	})
	for _, catchUp := range replicas {
		catchUp()
	}
	r.checkOwn(t)
	return ""
}

// copyTable reads a topic into a table. When its consumer catches up later, it must arrive at the
// same rows as a new one, unless it gets a gap.
func (r *run) copyTable(t *model.Topic) (catchUp func()) {
	read := model.Read{Reader: model.Cursor}
	cursor, err := r.readFrom(t.Name, &read, client.ConsumeConfig{}, 0)
	r.must(err)
	toRows := func(read model.Read) map[string]string {
		rows := map[string]string{}
		for _, s := range read.Records {
			rows[s.Key] = s.Value
		}
		maps.DeleteFunc(
			rows,
			func(key, value string) bool { return value == "" || !t.HasOnePlace(key, model.Consumer) },
		)
		return rows
	}
	return func() {
		_, err := r.readFrom(t.Name, &read, client.ConsumeConfig{From: client.Cursor(cursor)}, 0)
		r.must(err)
		fresh, err := r.readAll(t.Name)
		r.must(err)
		if got, want := toRows(read), toRows(fresh); !read.Gap && !maps.Equal(got, want) {
			r.violate("gap", "a consumer of %s has had no gap, but has the rows %v, want %v", t.Name, got, want)
		}
	}
}

func (r *run) writeRows(t *model.Topic, namesPartitions bool) {
	records := toNative(t.Write("", r.newValue(), model.Native))
	for _, n := range r.rng.Perm(len(tableKeys))[:1+r.rng.IntN(len(tableKeys))] {
		value := pick(r.rng, []string{r.newValue(), r.newValue(), r.newValue(), model.Empty, "", ""})
		route := model.Native
		if namesPartitions && isPartitioned(t) {
			route = model.Route(r.rng.IntN(t.Partitions))
		}
		record := toNative(t.Write(tableKeys[n], value, route))[0]
		if route != model.Native {
			record.ToPartition = new(int32(route))
		}
		records = append(records, record)
	}
	r.must(r.write(r.client, t.Name, records...))
	if key := pick(r.rng, keys); r.isOneIn(3) { // a value and its tombstone share a batch
		r.send(t, t.Write(key, r.newValue(), model.Native), t.Write(key, "", model.Native))
	}
}

// watchObjects returns a check that a topic's present objects stay for the deletion grace, in which
// a restored cluster can still read them.
func (r *run) watchObjects(t *model.Topic) (check func()) {
	segments := call(r, r.admin.ListSegments, &v1.ListSegmentsRequest{Topic: t.Name}).GetSegments()
	return func() {
		r.sweep(nil)
		objects := r.readObjects(r.bucket)
		for _, s := range segments {
			if s.Object != nil && objects[s.Object.Key] == nil {
				r.violate("grace", "the object %s was deleted before the end of its grace", s.Object.Key)
			}
		}
	}
}

// checkOwn reads a topic in every way, and then from its backup.
func (r *run) checkOwn(t *model.Topic) {
	r.checkTopic(t)
	r.checkPositions(t)
	r.seek(step{"", t.Name})
	r.restoreCopy(step{"", t.Name, "once"})
}

// cutHistory removes the older part of a history, up to a random point.
func (r *run) cutHistory(s step) string {
	const rounds = 8
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{KeyIndex: new(r.isOneIn(2))})
	defer remove()
	interval := time.Millisecond
	if s[2] == "age" {
		interval = 3 * time.Second
	}
	all := r.writeRounds(t, rounds, interval, "none none none none none reshape cursor group")
	r.awaitFolding(t)
	defer r.watchObjects(t)()
	cut := 1 + r.rng.IntN(rounds-2)
	if s[2] == "age" {
		r.expireRounds(t, all[:cut])
	} else {
		r.trimAtRecord(t, all[:cut+1], s[2] == "offset" && isPartitioned(t))
	}
	r.world.Sleep(time.Second) // for all brokers to learn of it
	t.CompleteTrims()
	r.causeEvent(t, "none none crash reshape")
	r.send(t, r.newRecords(t, "k0", 1, model.Native)...)
	r.checkOwn(t)
	return ""
}

// expireRounds sets a retention that only some rounds have reached, until those are gone.
func (r *run) expireRounds(t *model.Topic, old []round) {
	last := old[len(old)-1]
	r.world.Sleep(segmentMaxAge - time.Since(last.ended)) // a retention cannot be shorter
	r.updatePolicy(step{"retention", t.Policy, time.Since(last.ended).String(), "confirmed"})
	r.await("the expiry of the oldest segments", func(context.Context) error {
		read, err := r.readAll(t.Name)
		r.must(err)
		r.compare(t, read)
		isOld := func(s model.Seen) bool { return s.ID <= last.records[len(last.records)-1].ID }
		if slices.ContainsFunc(read.Records, isOld) {
			return errNotYet
		}
		return nil
	})
	if r.isOneIn(2) {
		r.checkAgeOfCopy(t)
	}
	r.updatePolicy(step{"retention", t.Policy, "off", "confirmed"})
}

// checkAgeOfCopy requires that the age of restored records counts from their restore.
func (r *run) checkAgeOfCopy(t *model.Topic) {
	args, check := r.prepareCopy(t, model.EarlierCopy)
	began, copied := time.Now(), &model.Topic{Name: args[len(args)-1]}
	r.restoreWhileRunning(args, began, true)
	before := len(r.listSeen(copied, client.ConsumeConfig{}))
	r.world.Sleep(segmentMaxAge * 2 / 3)
	if now := len(r.listSeen(copied, client.ConsumeConfig{})); now < before && time.Since(began) < t.Keeps().Age {
		r.violate("retention", "%d records have expired %v after their restore", before-now, time.Since(began))
	}
	check()
}

// trimAtRecord trims before a record of the last round: by its offset, or by its append time.
func (r *run) trimAtRecord(t *model.Topic, rounds []round, byOffset bool) {
	stored := map[int]client.Record{}
	for _, record := range r.listRecords(t, client.ConsumeConfig{}) {
		stored[toSeen(record).ID] = record
	}
	last := rounds[len(rounds)-1].records
	pivot := stored[last[r.rng.IntN(len(last))].ID]
	req := &v1.TrimTopicRequest{Topic: t.Name, Before: timestamppb.New(pivot.AppendTime)}
	isNamed := func(o client.Record) bool { return o.AppendTime.Before(pivot.AppendTime) }
	if byOffset {
		req.Before, req.BeforeKafkaOffsets = nil, map[int32]int64{*pivot.Partition: pivot.Offset}
		isNamed = func(o client.Record) bool { return *o.Partition == *pivot.Partition && o.Offset < pivot.Offset }
		t.TrimOffsets(pivot.Offset)
	}
	call(r, r.admin.TrimTopic, req)
	for _, next := range rounds {
		for _, record := range next.records {
			if isNamed(stored[record.ID]) {
				record.Trim()
			}
		}
	}
}

// exceedSizeLimit gives a topic of equal segments a limit that only some of them fit. Exactly the
// oldest ones must expire. The model knows no segments, so it cannot check this.
func (r *run) exceedSizeLimit(s step) string {
	const segments, valueBytes = 8, 32 << 10
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{})
	defer remove()
	var ids []int
	for range segments {
		record := t.Write(pick(r.rng, keys), r.newValue()+strings.Repeat(".", valueBytes), model.Native)
		r.send(t, record)
		r.flushTopic(t)
		ids = append(ids, record.ID)
	}
	kept := number(s[2])
	limit := &v1.PolicySettings{RetentionMaxBytes: parseBytes(fmt.Sprint(kept*valueBytes + valueBytes/2))}
	call(r, r.admin.UpdatePolicy, &v1.UpdatePolicyRequest{Name: t.Policy, Settings: limit})
	var left []int
	r.await("the expiry of the oldest segments", func(context.Context) error {
		left = nil
		for _, seen := range r.listSeen(t, client.ConsumeConfig{}) {
			left = append(left, seen.ID)
		}
		if len(left) > kept {
			return errNotYet
		}
		return nil
	})
	slices.Sort(left)
	if !slices.Equal(left, ids[segments-kept:]) {
		r.violate("retention", "a limit of %d segments has left the records %v of %v", kept, left, ids)
	}
	return ""
}
