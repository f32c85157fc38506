package drill

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// An operation is something that an administrator does during a fault.
// Operations run one at a time, off the test's goroutine, and must succeed once
// the fault is healed at the latest.
type operation struct {
	name string
	run  func(*chaos, *rand.Rand)
}

var operations = []operation{
	{"split", (*chaos).splitRanges},
	{"merge", (*chaos).mergeRanges},
	{"retention", (*chaos).expireRecords},
	{"re-create", (*chaos).recreateTopic},
	{"vnode-split", (*chaos).splitVnode},
	{"roll-trim", (*chaos).rollAndTrim},
}

// kafkaOperations need the Kafka listener.
var kafkaOperations = []operation{
	{"add-partition", (*chaos).addPartition},
	{"convert", (*chaos).convertTopic},
}

type adminAPI = malachiv1connect.AdminServiceClient

const (
	expiringPolicy    = "expiring"
	twoReplicasPolicy = "two-replicas"
	// untieredPolicy keeps segments open, and sealed ones on the brokers only.
	untieredPolicy = "untiered"
)

// reportFailure fails the test, unless err is nil or the test is over.
func (x *chaos) reportFailure(what string, err error) {
	if err != nil && x.t.Context().Err() == nil {
		x.t.Errorf("%s: %v", what, err)
	}
}

// retry calls f until it succeeds.
func (x *chaos) retry(what string, f func() error) {
	ctx, cancel := context.WithTimeout(x.t.Context(), 2*stallLimit)
	defer cancel()
	err := f()
	for err != nil && pause.For(ctx, 100*time.Millisecond) == nil {
		err = f()
	}
	x.reportFailure(what, err)
}

// administer tries a call on one broker after the other. A final error fails
// the test.
func (x *chaos) administer(what string, call func(context.Context, adminAPI) error) {
	x.retry(what, func() error {
		ctx, cancel := context.WithTimeout(x.t.Context(), callTimeout)
		defer cancel()
		err := call(ctx, x.direct[int(x.admin.Load())%len(x.direct)].Admin())
		if err != nil && client.AsError(what, err).Temporary() {
			x.admin.Add(1)
			return err
		}
		x.reportFailure(what, err)
		return nil
	})
}

func (x *chaos) createTopic(name string, ranges int32, policy, nonce string) (uid string) {
	x.administer("create "+name, func(ctx context.Context, api adminAPI) error {
		res, err := api.CreateTopic(ctx, &v1.CreateTopicRequest{
			Name: name, InitialRanges: ranges, Policy: policy, Nonce: nonce,
		})
		uid = res.GetTopic().GetUid()
		return err
	})
	return uid
}

// deleteTopic deletes the topic with this name and UID.
func (x *chaos) deleteTopic(name, uid string) {
	x.administer("delete "+name, func(ctx context.Context, api adminAPI) error {
		_, err := api.DeleteTopic(ctx, &v1.DeleteTopicRequest{Name: name, Uid: uid})
		if connect.CodeOf(err) == connect.CodeNotFound { // an earlier attempt succeeded
			return nil
		}
		return err
	})
}

func (x *chaos) createPolicy(name string, settings *v1.PolicySettings) {
	x.administer("create policy "+name, func(ctx context.Context, api adminAPI) error {
		_, err := api.CreatePolicy(ctx, &v1.CreatePolicyRequest{Name: name, Nonce: name, Settings: settings})
		return err
	})
}

func (x *chaos) updatePolicy(req *v1.UpdatePolicyRequest) {
	x.administer("update a policy", func(ctx context.Context, api adminAPI) error {
		_, err := api.UpdatePolicy(ctx, req)
		return err
	})
}

func maxAge(d time.Duration) *v1.MaxAge {
	return &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(d)}}
}

// shuffleRanges returns the active ranges of a topic in random order.
func (x *chaos) shuffleRanges(topic string, rng *rand.Rand) (active []*v1.Range) {
	x.administer("describe "+topic, func(ctx context.Context, api adminAPI) error {
		res, err := api.DescribeTopic(ctx, &v1.DescribeTopicRequest{Name: topic, Page: &v1.PageRequest{PageSize: 1000}})
		active = slices.DeleteFunc(res.GetRanges(), func(r *v1.Range) bool { return r.GetState() != v1.Range_ACTIVE })
		return err
	})
	rng.Shuffle(len(active), func(i, j int) { active[i], active[j] = active[j], active[i] })
	return active
}

// listTopics returns the names of the topics whose ranges are split and merged.
func (x *chaos) listTopics() (names []string) {
	for _, h := range x.topics {
		if !h.partitioned {
			names = append(names, h.topic)
		}
	}
	return append(names, countersTopic, tableTopic)
}

// splitRanges splits one range of each topic.
func (x *chaos) splitRanges(rng *rand.Rand) {
	for _, topic := range x.listTopics() {
		ranges := x.shuffleRanges(topic, rng)
		if i := slices.IndexFunc(ranges, func(r *v1.Range) bool { return r.GetSlice().GetDepth() < maxDepth }); i >= 0 {
			x.administer("split "+topic, func(ctx context.Context, api adminAPI) error {
				_, err := api.SplitRange(ctx, &v1.SplitRangeRequest{Topic: topic, Range: ranges[i].GetId()})
				return err
			})
		}
	}
}

// mergeRanges merges two ranges of each topic.
func (x *chaos) mergeRanges(rng *rand.Rand) {
	for _, topic := range x.listTopics() {
		if pair := halves(x.shuffleRanges(topic, rng)); pair != nil {
			x.administer("merge "+topic, func(ctx context.Context, api adminAPI) error {
				ids := []string{pair[0].GetId(), pair[1].GetId()}
				_, err := api.MergeRanges(ctx, &v1.MergeRangesRequest{Topic: topic, Ranges: ids})
				return err
			})
		}
	}
}

// expireRecords turns retention on until it has passed the laggard's cursor,
// and then lets the laggard read across the gap.
func (x *chaos) expireRecords(*rand.Rand) {
	x.updatePolicy(&v1.UpdatePolicyRequest{
		Name: expiringPolicy, Settings: &v1.PolicySettings{RetentionMaxAge: maxAge(segmentAge)},
	})
	x.retry("retention", func() error {
		scout := *x.laggard
		scout.view = x.expiring.newView("scout")
		scout.keyPrefix = "none"
		x.laggard.calls++
		page := scout.fetchPage(x.t.Context(), false)
		if len(page.GetGaps()) > 0 {
			return nil
		}
		if len(page.GetRecords()) == 0 { // a page that moves past a split or merge holds nothing else
			x.laggard.cursor = scout.cursor
		}
		return fmt.Errorf("no gap is reported for cursor %s, only %d records", x.laggard.cursor, len(page.GetRecords()))
	})
	x.updatePolicy(&v1.UpdatePolicyRequest{Name: expiringPolicy, Unset: []string{"retention_max_age"}})
	x.readToEnd(x.laggard)
}

// rollAndTrim seals the segments of the expiring topic, and deletes its older ones.
func (x *chaos) rollAndTrim(*rand.Rand) {
	x.administer("roll", func(ctx context.Context, api adminAPI) error {
		_, err := api.RollTopic(ctx, &v1.RollTopicRequest{Topic: x.expiring.topic})
		return err
	})
	before := timestamppb.New(time.Now().Add(-3 * segmentAge))
	x.administer("trim", func(ctx context.Context, api adminAPI) error {
		_, err := api.TrimTopic(ctx, &v1.TrimTopicRequest{Topic: x.expiring.topic, Before: before})
		return err
	})
}

// splitVnode starts moving a topic to a new vnode. It does not wait, so later faults can hit the
// split too.
func (x *chaos) splitVnode(rng *rand.Rand) {
	names := slices.Sorted(maps.Keys(x.uids))
	vnodes := x.awaitVnodes()
	// Each token is a little closer to the topic's hash than any earlier one.
	token := fmt.Sprintf("%#016x", metadata.HashName(names[rng.IntN(len(names))])+1<<20-uint64(len(vnodes)))
	for _, v := range vnodes {
		if v.GetFirstHash() <= token && token < v.GetToken() {
			x.administer("split a vnode", func(ctx context.Context, api adminAPI) error {
				_, err := api.SplitVnode(ctx, &v1.SplitVnodeRequest{Vnode: &v.Id, Token: token, Nonce: token})
				return err
			})
			return
		}
	}
	x.reportFailure("split a vnode", fmt.Errorf("no arc holds %s: %v", token, vnodes))
}

// awaitVnodes returns the vnodes once no split is in progress.
func (x *chaos) awaitVnodes() (vnodes []*v1.Vnode) {
	x.retry("finish the vnode split", func() error {
		x.administer("list vnodes", func(ctx context.Context, api adminAPI) error {
			res, err := api.ListVnodes(ctx, &v1.ListVnodesRequest{})
			vnodes = res.GetVnodes()
			return err
		})
		if i := slices.IndexFunc(vnodes, func(v *v1.Vnode) bool { return v.GetState() != v1.Vnode_ACTIVE }); i >= 0 {
			return fmt.Errorf("%v", vnodes[i])
		}
		return nil
	})
	return vnodes
}

// recreateTopic deletes and creates a topic, and writes to it through every
// broker. What any of them acknowledges must be in the new topic.
func (x *chaos) recreateTopic(*rand.Rand) {
	h := newHistory("recreated", x.t.Errorf)
	old := x.uids[h.topic]
	if old != "" {
		x.deleteTopic(h.topic, old)
	}
	x.uids[h.topic] = x.createTopic(h.topic, 2, "", "after-"+old)
	reader := x.newCursorReader(h, "reader")
	// A request that timed out in the topic's last life may still arrive.
	reader.keyPrefix = httpWriter + "/" + x.uids[h.topic]
	x.retry("post to "+h.topic, func() error {
		errs := make([]error, len(x.c.nodes))
		var posts sync.WaitGroup
		for i := range errs {
			posts.Go(func() { errs[i] = x.postRecords(h, i, spreadKeys(fmt.Sprint(reader.keyPrefix, i))) })
		}
		posts.Wait()
		if slices.Contains(errs, nil) {
			return nil
		}
		return errors.Join(errs...)
	})
	x.readToEnd(reader)
}
