package scenarios

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	partitioning "github.com/malachilog/malachi/internal/core/partition"
)

// placementChanges start from two partitions with murmur2. Each is a partitioner or a number of
// partitions.
var placementChanges = []string{"3", "crc32", "murmur2", "5", "0", "2", "xxhash"}

func (f *fixture) createPartitioned(partitioner string) {
	call(f, f.admin().CreateTopic,
		&v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: 2, Partitioner: partitioner})
}

func (f *fixture) changePlacement(to string) {
	req := &v1.UpdateTopicRequest{
		Name: topic, Partitioner: &to, Accept: []string{"moved-keys"},
	}
	if n, err := strconv.Atoi(to); err == nil {
		req = &v1.UpdateTopicRequest{
			Name: topic, KafkaPartitions: new(int32(n)), Accept: []string{"all"},
		}
	}
	call(f, f.admin().UpdateTopic, req)
}

// requireOnce requires that the topic has a number of records, all with different values.
func (f *fixture) requireOnce(want int) {
	f.t.Helper()
	records, _ := f.readAll(topic)
	values := map[string]bool{}
	for _, r := range records {
		values[string(r.Value)] = true
	}
	if len(records) != want || len(values) != want {
		f.t.Fatalf("the topic has %d records with %d values, want %d", len(records), len(values), want)
	}
}

func newKeyedRequest(producer string) *v1.ProduceRequest {
	req := &v1.ProduceRequest{Topic: topic, Producer: strings.Repeat("-", 16) + producer, Sequence: 1}
	for i := range 30 {
		record := &v1.Record{Key: text(fmt.Sprint(i)), Value: text(fmt.Sprint(producer, "/", i))}
		req.Records = append(req.Records, record)
	}
	return req
}

// resendEverywhere sends a request to each broker. All but the first must report a duplicate.
func (f *fixture) resendEverywhere(req *v1.ProduceRequest, stored bool) {
	f.t.Helper()
	for i, b := range f.Running() {
		var res *v1.ProduceResponse
		var err error
		f.until("the resend is answered", func() bool {
			res, err = malachiv1connect.NewProduceServiceClient(f.connectTo(b)).Produce(f.ctx, req)
			return err == nil || !client.AsError("", err).Temporary()
		})
		f.must(err)
		if r := res.GetResults()[0]; r.GetError() != nil || r.GetDuplicate() != (stored || i > 0) {
			f.t.Fatalf("the resend to %s returned %v", b.Name, r)
		}
	}
}

func TestResendAcrossAChangeOfPlacementStoresOnlyMissingRecords(t *testing.T) {
	inv.Covers(t, "INV-P1")
	simulate(t, setup{}, func(f *fixture) {
		f.createPartitioned("murmur2")
		produce := malachiv1connect.NewProduceServiceClient(f.connectTo(f.Running()[0])).Produce
		var earlier []*v1.ProduceRequest
		for i, change := range placementChanges {
			whole := newKeyedRequest(fmt.Sprint("whole", i))
			call(f, produce, whole)
			earlier = append(earlier, whole)
			if i == 0 { // an attempt that only one partition stores
				layout := partitioning.Topic{Count: 2, Partitioner: partitioning.Murmur2}
				part := newKeyedRequest("part")
				part.Records = slices.DeleteFunc(part.Records, func(r *v1.Record) bool {
					return layout.HomeOf([]byte(r.GetKey().GetText())) == 0
				})
				call(f, produce, part)
			}
			f.changePlacement(change)
			f.resendEverywhere(newKeyedRequest("part"), i > 0)
			for _, req := range earlier {
				f.resendEverywhere(req, true)
			}
			f.requireOnce(30 * (len(earlier) + 1))
		}
		reused := newKeyedRequest("other")
		reused.Producer = earlier[0].GetProducer()
		for _, reused.AllowPartial = range []bool{false, true} {
			if _, err := produce(f.ctx, reused); client.AsError("", err).Reason != v1.Reason_STALE_SEQUENCE {
				f.t.Errorf("other records under a used sequence (allow_partial: %t): %v", reused.GetAllowPartial(), err)
			}
		}
	})
}

func TestResendThatNamesAPartitionSurvivesAddedPartitions(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.createPartitioned("xxhash")
		req := newKeyedRequest("named")
		req.Records[0].ToPartition, req.Records[1].Key = new(int32(1)), nil
		f.resendEverywhere(req, false)
		f.changePlacement("4")
		f.resendEverywhere(req, true)
		f.requireOnce(30)
	})
}

func TestConditionalResendForAMovedKeyHasAnUnknownOutcome(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{KeyIndex: new(true)})
		f.createPartitioned("murmur2")
		produceIf := malachiv1connect.NewConditionalServiceClient(f.connectTo(f.Running()[0])).ProduceIf
		var requests []*v1.ProduceIfRequest
		for i, r := range newKeyedRequest("if").GetRecords() {
			requests = append(requests, &v1.ProduceIfRequest{
				Topic: topic, Producer: fmt.Sprintf("%16d", i), Records: []*v1.Record{r},
				Condition: &v1.ProduceIfRequest_IfAbsent{IfAbsent: true},
			})
			call(f, produceIf, requests[i])
		}
		f.changePlacement("3")
		for i, req := range requests {
			homeAmong := func(n int) int32 {
				return partitioning.Topic{Count: n, Partitioner: partitioning.Murmur2}.HomeOf(fmt.Append(nil, i))
			}
			res, err := produceIf(f.ctx, req)
			if moved := homeAmong(2) != homeAmong(3); res.GetDuplicate() == moved ||
				(moved && (!client.AsError("", err).OutcomeUnknown || client.AsError("", err).Temporary())) {
				f.t.Errorf("key %d (moved: %t) returned %v, %v", i, moved, res, err)
			}
		}
		f.requireOnce(30)
	})
}

func TestSDKWritesOnceWhileThePlacementChanges(t *testing.T) {
	skipIfShort(t)
	inv.Covers(t, "INV-P1")
	simulate(t, setup{}, func(f *fixture) {
		f.createPartitioned("murmur2")
		w, sent := f.newWorkers(), make([]int, len(f.Running()))
		for i, b := range f.Running() {
			sdk := f.newClient(b)
			w.group.Go(func() {
				for w.ctx.Err() == nil {
					var records []client.Record
					for key := range 8 {
						value := fmt.Append(nil, i, sent[i])
						records = append(records, client.Record{Key: fmt.Append(nil, key), Value: value})
						sent[i]++
					}
					f.report(sdk.Produce(f.ctx, topic, records...))
				}
			})
		}
		for _, change := range placementChanges {
			f.Sleep(20 * time.Millisecond)
			f.changePlacement(change)
			f.Net.Reset(f.pickAny().Host)
		}
		w.stop()
		f.requireOnce(sent[0] + sent[1] + sent[2])
	})
}

func TestUpdateAfterAChangeOfPartitionerRollsNothing(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.createPartitioned("murmur2")
		f.resendEverywhere(newKeyedRequest("first"), false)
		f.changePlacement("crc32")
		f.resendEverywhere(newKeyedRequest("second"), false)
		requireNoRoll := func(event string) {
			before := len(f.listSegments(topic, v1.Segment_SEALED))
			f.resendEverywhere(newKeyedRequest(event), false)
			if n := len(f.listSegments(topic, v1.Segment_SEALED)) - before; n > 0 || before == 0 {
				f.t.Errorf("after the %s, a write added %d to %d sealed segments", event, n, before)
			}
		}
		call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{Name: topic, DeletionProtection: new(true)})
		requireNoRoll("update")
	})
}

func TestBrokerThatStartsAfterAChangeRecognizesAResend(t *testing.T) {
	inv.Covers(t, "INV-P1")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.createPartitioned("murmur2")
		f.resendEverywhere(newKeyedRequest("first"), false)
		f.changePlacement("crc32")
		f.Running()[0].Restart()
		f.must(f.AwaitReady())
		f.resendEverywhere(newKeyedRequest("first"), true)
		f.requireOnce(30)
	})
}

func TestUpdateOfATopicWithOnePartitionRollsNothing(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		call(f, f.admin().CreateTopic,
			&v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: 1, Partitioner: "murmur2"})
		f.resendEverywhere(newKeyedRequest("first"), false)
		call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{Name: topic, DeletionProtection: new(true)})
		f.resendEverywhere(newKeyedRequest("second"), false)
		if sealed := f.listSegments(topic, v1.Segment_SEALED); len(sealed) > 0 {
			f.t.Errorf("the update has sealed %v", sealed)
		}
	})
}

func TestOpenPartitionerSettlesDuringAFailover(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.createPartitioned("")
		java := partitioning.Topic{Count: 2, Partitioner: partitioning.Murmur2}
		old := newKeyedRequest("old")
		for _, r := range old.Records {
			r.ToPartition = new(java.HomeOf([]byte(r.GetKey().GetText())))
		}
		f.resendEverywhere(old, false)
		f.Kill(f.findPrimary(topic))
		for _, b := range f.Running() {
			produce := malachiv1connect.NewProduceServiceClient(f.connectTo(b)).Produce
			f.await("the update is stored", func() error {
				_, err := produce(f.ctx, newKeyedRequest("new"))
				return err
			})
		}
		f.requireOnce(60)
		records, _ := f.readAll(topic)
		for _, r := range records {
			if *r.Partition != java.HomeOf(r.Key) {
				f.t.Errorf("%s is in partition %d", r.Value, *r.Partition)
			}
		}
	})
}
