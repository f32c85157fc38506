package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// write produces records. Any goroutine may call it.
func (r *run) write(sdk *client.Client, topic string, records ...client.Record) error {
	began := time.Now()
	return r.checkTime("a write to "+topic, began, callTime, sdk.Produce(r.t.Context(), topic, records...))
}

func (r *run) send(t *model.Topic, records ...*model.Record) {
	r.must(r.write(r.client, t.Name, toNative(records...)...))
}

// startWriter writes to the topic busy while a step runs.
func (r *run) startWriter() (await func()) {
	r.inFlight = r.newRecords(r.model.Topic("busy"), "k0", 6, model.Native)
	records := toNative(r.inFlight...)
	var writer errgroup.Group
	writer.Go(func() error {
		for pair := range slices.Chunk(records, 2) {
			if err := r.write(r.client, "busy", pair...); err != nil {
				return fmt.Errorf("write in the background: %w", err)
			}
		}
		return nil
	})
	return func() { r.must(writer.Wait()) }
}

func (r *run) produce(s step) string {
	t := r.model.Topic(s[1])
	r.send(t, r.newRecords(t, s[2], number(s[3]), model.Native)...)
	return ""
}

// produceLarge fills two segments.
func (r *run) produceLarge(s step) string {
	t := r.model.Topic(s[1])
	for range 2 {
		r.send(t, t.Write(s[2], r.newValue()+strings.Repeat(".", 70<<10), model.Native))
	}
	return ""
}

// produceBurst keeps so many batches in flight that the client bundles them.
func (r *run) produceBurst(s step) string {
	const lanes = 64
	t := r.model.Topic(s[1])
	sdk, err := r.cluster.NewClient(client.Config{Compression: "none", Lanes: lanes})
	r.must(err)
	for range 2 { // the first round finds out that the broker takes bundles
		var records []*model.Record
		for i := range lanes / 2 {
			records = append(records, t.Write(fmt.Sprint("burst", i), r.newValue(), model.Native))
		}
		r.must(r.write(sdk, t.Name, toNative(records...)...))
	}
	r.must(sdk.Close(r.newContext()))
	return ""
}

// produceTo writes a key to one partition by its number, or to each, as Kafka Streams does.
func (r *run) produceTo(s step) string {
	t := r.pickTopic(s[1], isPartitioned)
	if t == nil {
		return allElastic
	}
	for n := range t.Partitions {
		if s[3] != "each" && n != number(s[3])%t.Partitions {
			continue
		}
		value := map[string]string{"value": r.newValue()}[s[4]]
		record := toNative(t.Write(s[2], value, model.Route(n)))[0]
		record.ToPartition = new(int32(n))
		r.must(r.write(r.client, t.Name, record))
	}
	return ""
}

func (r *run) produceWithKafka(s step) string {
	t := r.model.Topic(s[1])
	r.sendWithKafka(t, r.newRecords(t, s[2], number(s[3]), model.Murmur2)...)
	return ""
}

func (r *run) writeTombstone(s step) string {
	if t := r.model.Topic(s[1]); s[3] == "kafka" {
		r.sendWithKafka(t, t.Write(s[2], "", model.Murmur2))
	} else {
		r.send(t, t.Write(s[2], "", model.Native))
	}
	return ""
}

// produceIf lets three writers compete with the same condition.
func (r *run) produceIf(s step) string {
	t, key := r.pickTopic(s[1], func(t *model.Topic) bool { return t.Policy != "default" }), s[2]
	if t == nil {
		return "no topic has a key index"
	}
	r.checkRefusalOfDeletedKey(t, key)
	condition, stable := client.IfLast(r.lookUp(t, key)), t.IsStable(key)
	scattered, began := t.HasSeveralPlaces(key), time.Now()
	var writers sync.WaitGroup
	records, errs := make([]*model.Record, 3), make([]error, 3)
	for i := range records {
		records[i] = t.Write(key, r.newValue(), model.Native)
		record := toNative(records[i])[0]
		delay := time.Duration(i*r.rng.IntN(2)*r.rng.IntN(1000)) * time.Microsecond // about the time of a write
		writers.Go(func() {
			r.world.Sleep(delay)
			_, errs[i] = r.client.ProduceIf(r.newContext(), t.Name, condition, record)
		})
	}
	writers.Wait()
	r.must(r.checkTime("a conditional append", began, callTime, nil))
	winners, onePlace := 0, t.HasOnePlace(key, model.Consumer)
	for i, err := range errs {
		_, lost := errors.AsType[*client.ConditionError](err)
		switch {
		case err == nil:
			winners++
		case isRefusedLookup(t, key, err):
			stable = false
			t.Refuse(records[i])
		case lost, !onePlace && client.AsError("", err).Reason == v1.Reason_CONFLICT:
			t.Refuse(records[i])
		default:
			r.must(err)
		}
	}
	if (winners > 1 && t.IsStable(key)) || (winners == 0 && stable && onePlace) || (winners > 0 && scattered) {
		r.violate("condition", "%d writers of %s in %s have won: %v", winners, key, t.Name, errs)
	}
	if winners == 0 && !scattered {
		return "the key has moved or expired"
	}
	return ""
}

// checkRefusalOfDeletedKey requires that a writer can tell a deleted key from a live one.
func (r *run) checkRefusalOfDeletedKey(t *model.Topic, key string) {
	last, found, err := r.client.Get(r.newContext(), t.Name, []byte(key))
	if isRefusedLookup(t, key, err) {
		return
	}
	r.must(err)
	if !found || !last.Tombstone || !t.HasOnePlace(key, model.Consumer) {
		return
	}
	record := t.Write(key, r.newValue(), model.Native)
	_, err = r.client.ProduceIf(r.newContext(), t.Name, client.IfAbsent(), toNative(record)[0])
	if err == nil { // the tombstone may just have been removed
		return
	}
	t.Refuse(record)
	refusal, refused := errors.AsType[*client.ConditionError](err)
	if refused && refusal.LastID == last.ID && !refusal.LastIsTombstone {
		r.violate("condition", "%s is deleted in %s, but the refusal says: %v", key, t.Name, err)
	} else if !refused && client.AsError("", err).Reason != v1.Reason_CONFLICT {
		r.must(err)
	}
}

// isProtected checks that a request to delete records is refused exactly in a protected topic.
func (r *run) isProtected(t *model.Topic, err error) bool {
	if !t.Protected {
		r.must(err)
	} else if !r.isRefused(err) {
		r.violate("protection", "the protected topic %s has accepted a deletion", t.Name)
	}
	return t.Protected
}

const protected = "the topic is protected"

// erasure is one that the present cluster has accepted.
type erasure struct {
	topic   *model.Topic
	records []*model.Record
}

func (r *run) erase(s step) string {
	t := r.model.Topic(s[1])
	key := &v1.Payload{Form: &v1.Payload_Text{Text: s[2]}}
	req := &v1.EraseKeyRequest{Topic: t.Name, Key: key}
	if len(r.erasures)%2 == 1 { // both must erase the same records of a plain key
		req = &v1.EraseKeyRequest{Topic: t.Name, DecodedKey: key}
	}
	_, err := try(r, r.client.Compaction().EraseKey, req)
	if r.isProtected(t, err) {
		return protected
	}
	r.erasures = append(r.erasures, erasure{t, t.Erase(s[2])})
	return ""
}

// eraseAtLimit erases a key in a topic of its own, whose sealed segments almost reach its size
// limit. Neither the growth of rewritten segments nor the early sealing of an open one may expire
// other records. The model knows no sizes, so it cannot check this.
func (r *run) eraseAtLimit(s step) string {
	const records, distinctKeys, headroom = 2000, 100, 8 << 10 // an erasure appends markers
	r.heal(nil)
	name, settings := r.uniqueName("full"), proto.CloneOf(initialPolicies["forever"])
	if s[2] == "open" {
		settings.SegmentMaxAge = durationpb.New(time.Hour)
	}
	call(r, r.admin.CreatePolicy, &v1.CreatePolicyRequest{Name: name, Settings: settings, Nonce: name})
	call(r, r.admin.CreateTopic, &v1.CreateTopicRequest{
		Name: name, Nonce: name, Policy: name, KafkaPartitions: int32(number(s[1])), Partitioner: "xxhash",
	})
	var written []client.Record
	value := []byte(strings.Repeat(".", segmentMaxBytes/records)) // a limit cannot be less than a segment
	for i := range records {
		written = append(written, client.Record{Key: fmt.Append(nil, i%distinctKeys), Value: value})
	}
	r.must(r.write(r.client, name, written...))
	r.flush(nil)
	limit := uint64(headroom)
	for _, segment := range call(r, r.admin.ListSegments, &v1.ListSegmentsRequest{Topic: name}).GetSegments() {
		limit += max(segment.GetBytes(), segment.GetObject().GetBytes())
	}
	settings = &v1.PolicySettings{RetentionMaxBytes: parseBytes(fmt.Sprint(limit))}
	call(r, r.admin.UpdatePolicy, &v1.UpdatePolicyRequest{Name: name, Settings: settings})
	if s[2] == "open" {
		r.must(r.write(r.client, name, client.Record{Key: []byte("0"), Value: value},
			client.Record{Key: []byte("large"), Value: make([]byte, 4*headroom)}))
	}
	call(r, r.client.Compaction().EraseKey,
		&v1.EraseKeyRequest{Topic: name, Key: &v1.Payload{Form: &v1.Payload_Text{Text: "0"}}})
	r.awaitRewrites(&model.Topic{Name: name})
	r.world.Sleep(2 * segmentMaxAge)
	read := model.Read{Reader: model.Consumer}
	_, err := r.readFrom(name, &read, client.ConsumeConfig{MaxRecords: records}, 0)
	r.must(err)
	kept := slices.DeleteFunc(read.Records, func(s model.Seen) bool { return s.Value != string(value) })
	if want := records - records/distinctKeys; len(kept) != want {
		r.violate("erasure", "an erasure under a size limit has left %d records instead of %d", len(kept), want)
	}
	r.must(r.delete(name))
	_, err = try(r, r.admin.DeletePolicy, &v1.DeletePolicyRequest{Name: name, Force: true})
	r.must(ignoreNotFound(err))
	return ""
}

func (r *run) trim(s step) string {
	t := r.model.Topic(s[1])
	var err error
	if s[2] == "kafka" && t.Partitions > 0 {
		err = r.trimWithKafka(t)
		if errors.Is(err, kerr.PolicyViolation) && !t.Protected && t.Effective().Compacts {
			return "Kafka refuses to trim a topic that is only compacted"
		}
	} else {
		_, err = try(r, r.admin.TrimTopic, &v1.TrimTopicRequest{Topic: t.Name, All: true})
	}
	if r.isProtected(t, err) {
		return protected
	}
	t.Trim()
	if r.isCalm() {
		t.CompleteTrims()
	}
	return ""
}

// trimOlder must delete exactly the records before a time or an offset.
func (r *run) trimOlder(s step) string {
	t := r.model.Topic(s[1])
	if t.Protected {
		return protected
	}
	r.world.Sleep(time.Millisecond)
	req := &v1.TrimTopicRequest{Topic: t.Name, Before: timestamppb.Now()}
	if s[2] == "offset" && isPartitioned(t) {
		req.Before, req.BeforeKafkaOffsets = nil, map[int32]int64{}
		for n, end := range r.listOffsets(t, latest) {
			req.BeforeKafkaOffsets[int32(n)] = end
		}
	}
	t.Trim()
	for range 2 {
		r.send(t, r.newRecords(t, pick(r.rng, keys), 1, model.Native)...)
		if r.isOneIn(2) {
			r.roll(s)
		}
	}
	call(r, r.admin.TrimTopic, req)
	if r.isCalm() {
		t.CompleteTrims()
	}
	return ""
}

// compact does not wait, so the pass overlaps the next steps.
func (r *run) compact(s step) string {
	t := r.pickTopic(s[1], func(t *model.Topic) bool { return t.Effective().Compacts })
	if t == nil {
		return "no topic is compacted"
	}
	_, err := try(r, r.client.Compaction().CompactTopic, &v1.CompactTopicRequest{Topic: t.Name})
	if r.isHeld(t) && r.isRefused(err) {
		return "compaction is held"
	}
	r.must(err)
	return ""
}

// checkRewritten reads a topic after its passes and erasures, which wait for offline brokers.
func (r *run) checkRewritten(s step) string {
	r.heal(nil)
	r.awaitRewrites(r.model.Topic(s[1]))
	if r.limits["compaction.marker-seconds"] > 0 {
		r.awaitMarkers(s[1])
	}
	return r.checkStep(s)
}

// awaitMarkers waits until a topic's erase markers have expired, or a group holds them back.
func (r *run) awaitMarkers(topic string) {
	r.await("the expiry of the erase markers of "+topic, func(ctx context.Context) error {
		state, err := r.client.Compaction().GetCompaction(ctx, &v1.GetCompactionRequest{Topic: topic})
		isLeft := func(e *v1.Erasure) bool {
			return e.Marker == v1.Erasure_EXPIRING && time.Until(e.MarkerExpireTime.AsTime()) < time.Minute
		}
		if slices.ContainsFunc(state.GetErasures(), isLeft) && !strings.Contains(state.GetWaitsFor(), "group") {
			return fmt.Errorf("%v", state)
		}
		return err
	})
}

// awaitRewrites waits for the requested passes of a topic, and completes and checks its erasures.
func (r *run) awaitRewrites(t *model.Topic) {
	r.finishWrites() // an erasure waits for transactions
	r.await("the rewrites of "+t.Name, func(ctx context.Context) error {
		state, err := r.client.Compaction().GetCompaction(ctx, &v1.GetCompactionRequest{Topic: t.Name})
		isPending := func(e *v1.Erasure) bool { return e.State != v1.Erasure_COMPLETE }
		if strings.Contains(state.GetError(), "malachi cluster salvage") { // a survivor has saved more
			r.deleteSalvage()
		}
		// An earlier request waits for the end of a hold.
		if (state.GetPassRequested() && state.GetEnabled() && !r.isHeld(t)) ||
			slices.ContainsFunc(state.GetErasures(), isPending) {
			return fmt.Errorf("%v", state)
		}
		return err
	})
	r.checkErasures(t)
}
