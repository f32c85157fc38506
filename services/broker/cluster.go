package broker

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
)

const (
	// retireEvery is how often decommissioning brokers are looked at.
	retireEvery = 2 * time.Second
	// askAllPatience bounds a question to every broker.
	askAllPatience = 3 * time.Second
)

// Absent is for how long nothing was seen of a broker.
func (l local) Absent(id storage.BrokerID) time.Duration { return l.b.absent(id) }

// Version is the build of a broker that is there.
func (l local) Version(id storage.BrokerID) string {
	for _, m := range l.b.members.Members() {
		if m.ID == id {
			return m.Version
		}
	}
	return ""
}

// TopicName is the name of a topic, or its uid.
func (l local) TopicName(uid storage.TopicUID) string {
	if t, ok := l.b.cp.CachedTopicByUID(uid); ok {
		return t.Name
	}
	return uid.String()
}

// Copies is what is short of copies, over all topics.
func (l local) Copies() *v1.Copies {
	s := l.b.repair.Shortage(false)
	return &v1.Copies{
		ShortSegments: int64(s.Segments), MissingBytes: s.Missing, Coming: int64(s.Coming), ComingBytes: s.ComingBytes, ShortOpen: int64(s.Open),
	}
}

// AllBlocked asks every broker that is there. What nobody answers for is told: a group without a quorum has no coordinator, and that one knows of no
// blocked range must not look as if there were none.
func (l local) AllBlocked(ctx context.Context) (blocked map[storage.RangeID]string, unanswered []int32, err error) {
	ctx, cancel := context.WithTimeout(ctx, askAllPatience)
	defer cancel()
	before := l.b.vnodeLeaders()
	blocked = l.b.coord.AllBlocked()
	answered := map[storage.BrokerID]bool{l.b.self: true}
	var mu sync.Mutex // of the two above
	// Concurrently, because one silent broker uses up the whole timeout.
	var led map[uint32]bool
	var quorums sync.WaitGroup
	quorums.Go(func() { led = l.b.haveQuorum(ctx) })
	l.b.askOthers(func(id storage.BrokerID, c *connect.Client) {
		part, err := blockedOf(ctx, c)
		if err != nil {
			l.b.log.DebugContext(ctx, "a broker does not say which ranges are blocked", "broker", id.String(), "error", err)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		answered[id] = true
		maps.Copy(blocked, part)
	})
	quorums.Wait()
	return blocked, silent(l.b.cp.Vnodes(), led, before, l.b.vnodeLeaders(), answered), nil
}

// silent are the vnodes that nobody has answered for: without a quorum, or with a leader that was not asked, or was another before.
func silent(vnodes []uint32, led map[uint32]bool, before, after map[uint32]storage.BrokerID, answered map[storage.BrokerID]bool) (out []int32) {
	for _, v := range vnodes {
		leader := before[v]
		if !led[v] || leader == 0 || leader != after[v] || !answered[leader] {
			out = append(out, int32(v))
		}
	}
	return out
}

func blockedOf(ctx context.Context, c *connect.Client) (map[storage.RangeID]string, error) {
	res, err := intrav1connect.NewCoordinatorServiceClient(c).Blocked(ctx, &intrav1.BlockedRequest{})
	if err != nil {
		return nil, err
	}
	out := map[storage.RangeID]string{}
	for _, e := range res.GetRanges() {
		id, err := rpc.ParseRangeKey(e.GetRange())
		if err != nil {
			return nil, err
		}
		out[id] = e.GetBy()
	}
	return out, nil
}

// askOthers calls f for every other broker that is there, all at once, and returns when all calls have.
func (b *Broker) askOthers(f func(storage.BrokerID, *connect.Client)) {
	var group sync.WaitGroup
	defer group.Wait()
	for _, id := range b.listLivePeers() {
		if c, err := b.net.peers.Client(id); err == nil {
			group.Go(func() { f(id, c) })
		}
	}
}

// vnodeLeaders is who leads each vnode, as far as it is known here.
func (b *Broker) vnodeLeaders() map[uint32]storage.BrokerID {
	out := map[uint32]storage.BrokerID{}
	for _, g := range b.cp.Groups() {
		if g.Vnode >= 0 {
			out[uint32(g.Vnode)] = g.Leader
		}
	}
	return out
}

// haveQuorum are the vnodes that a quorum of their brokers answers for now.
func (b *Broker) haveQuorum(ctx context.Context) map[uint32]bool {
	var mu sync.Mutex
	var group sync.WaitGroup
	out := map[uint32]bool{}
	for _, v := range b.cp.Vnodes() {
		group.Go(func() {
			if _, err := b.cp.ReadVnode(ctx, v); err == nil {
				mu.Lock()
				defer mu.Unlock()
				out[v] = true
			}
		})
	}
	group.Wait()
	return out
}

// statePatience bounds the question to each broker how it is.
const statePatience = time.Second

// States asks the other brokers that are there how they are.
func (l local) States(ctx context.Context) map[storage.BrokerID]admin.State {
	ctx, cancel := context.WithTimeout(ctx, statePatience)
	defer cancel()
	out := map[storage.BrokerID]admin.State{l.b.self: l.State()}
	var mu sync.Mutex
	l.b.askOthers(func(id storage.BrokerID, c *connect.Client) {
		res, err := intrav1connect.NewClusterServiceClient(c).Hello(ctx, &intrav1.HelloRequest{Broker: uint64(l.b.self)})
		if err != nil || storage.BrokerID(res.GetBroker()) != id {
			return // its state stays unknown
		}
		mu.Lock()
		defer mu.Unlock()
		out[id] = admin.State{Name: res.GetState(), DiskFree: res.GetDiskFreeBytes(), DiskTotal: res.GetDiskTotalBytes()}
	})
	return out
}

// ClearFailed has a broker recover its folder, this one too.
func (l local) ClearFailed(ctx context.Context, id storage.BrokerID) error {
	if id == l.b.self {
		return l.b.replicas.ClearFailed(ctx)
	}
	r, err := wire.NewRemote(l.b.net.peers, id)
	if err == nil {
		err = r.ClearFailed(ctx)
	}
	if err != nil {
		return fmt.Errorf("clear failed storage: %w", err)
	}
	return nil
}

// Replace is coordinator.Replace.
func (l local) Replace(ctx context.Context, ids ...storage.RangeID) ([]storage.RangeID, error) {
	return l.b.coord.Replace(ctx, ids...)
}

// Resolve is coordinator.Resolve in the words of the API.
func (l local) Resolve(ctx context.Context, id storage.SegmentID, lostFrom *storage.Offset, giveUp bool) (admin.Resolution, error) {
	res, err := l.b.repair.Resolve(ctx, id, lostFrom, giveUp)
	if err != nil {
		return admin.Resolution{}, err
	}
	out := admin.Resolution{CanLoseFrom: res.CanLoseFrom, Advice: res.Advice}
	for _, e := range res.Copies {
		c := &v1.SegmentCopy{Broker: e.Broker.String(), Reached: e.Reached, Intact: e.Intact, Fault: e.Fault}
		if e.VerifiedEnd != nil {
			n := uint64(*e.VerifiedEnd)
			c.VerifiedEnd = &n
		}
		out.Copies = append(out.Copies, c)
	}
	return out, nil
}

// Waits is what a drain or decommission of a broker still waits for, and whether gossip with it does.
func (l local) Waits(r root.Broker) []string {
	out := untilGone(r, l.b.waits(r))
	if reason := l.b.health.Reason(r.ID); reason != "" {
		out = append(out, "repair (degraded: "+reason+")")
	}
	if why := l.b.unseen(r.ID); why != "" {
		out = append(out, why)
	}
	return out
}

// untilGone adds what a broker waits for that has nothing left and is still there: a person must not see an order that waits for nothing.
func untilGone(r root.Broker, waits []string) []string {
	if r.State == root.BrokerDecommissioning && len(waits) == 0 {
		return []string{"its removal from all metadata groups, each of which needs a quorum for that"}
	}
	return waits
}

func (b *Broker) waits(r root.Broker) (out []string) {
	if r.State == root.BrokerActive {
		return nil
	}
	open, closed, stuck, brokers := 0, 0, 0, b.brokers()
	for _, v := range b.cp.Vnodes() {
		topics := b.cp.CachedTopics(v)
		o, c := held(r.ID, topics)
		open, closed, stuck = open+o, closed+c, stuck+homeless(r.ID, topics, brokers, b.copiesOf)
	}
	if open > 0 {
		out = append(out, fmt.Sprintf("open segments with a replica there: %d", open))
	}
	if r.State == root.BrokerDraining {
		return out
	}
	if closed > 0 {
		out = append(out, fmt.Sprintf("sealed segments with a copy there: %d", closed))
		if away := b.awayWith(r.ID, brokers); len(away) > 0 {
			out = append(out, fmt.Sprintf("other copies of them are on brokers that are away: start %s, or decommission what will never come back", strings.Join(away, ", ")))
		}
	}
	if stuck > 0 {
		out = append(out, fmt.Sprintf("for %d of these no other broker can hold the copy: add one, or lower replication_factor", stuck))
	}
	return append(out, b.votesOf(r.ID)...)
}

// awayWith are the brokers that are away and hold copies of segments of which a broker that leaves has one, too: until theirs are there, or given up, it keeps
// its own.
func (b *Broker) awayWith(id storage.BrokerID, brokers []placement.Broker) (out []string) {
	for _, o := range brokers {
		if o.ID == id || !o.Absent {
			continue
		}
		both := func(t *metadata.Topic) bool {
			return slices.ContainsFunc(t.Ranges(), func(rng *metadata.Range) bool {
				return slices.ContainsFunc(rng.Closed, func(seg *metadata.Segment) bool {
					return seg.HasData() && slices.Contains(seg.Replicas, id) && slices.Contains(seg.Replicas, o.ID)
				})
			})
		}
		if slices.ContainsFunc(b.cp.Vnodes(), func(v uint32) bool { return slices.ContainsFunc(b.cp.CachedTopics(v), both) }) {
			out = append(out, o.ID.String())
		}
	}
	return out
}

// votesOf says which metadata groups a broker still votes in, and what its vote waits for, as far as this broker is told.
func (b *Broker) votesOf(id storage.BrokerID) (out []string) {
	votes, reasons := 0, map[string]int{}
	for _, g := range b.cp.Groups() {
		if slices.Contains(g.Voters, id) {
			votes++
			reasons[g.Waits]++
		}
	}
	if votes == 0 {
		return nil
	}
	text := fmt.Sprintf("votes in metadata groups: %d", votes)
	for _, why := range slices.Sorted(maps.Keys(reasons)) {
		if why != "" {
			text += fmt.Sprintf(" (%d wait for %s)", reasons[why], why)
		}
	}
	return []string{text}
}

// copiesOf is how many copies the policy of a topic asks for; 0: it does not exist.
func (b *Broker) copiesOf(t *metadata.Topic) int {
	policy, resolved := b.cp.CachedPolicyOf(t)
	if !resolved {
		return 0
	}
	return policy.ReplicationFactor
}

// homeless counts the segments with a copy on a broker for which the other brokers that can hold one are too few: the copy stays until that changes. An
// open one is closed before it leaves, and then is as the others.
func homeless(id storage.BrokerID, topics []*metadata.Topic, brokers []placement.Broker, copies func(*metadata.Topic) int) (n int) {
	able := 0
	for _, b := range brokers {
		if b.ID != id && b.Fit() {
			able++
		}
	}
	for _, t := range topics {
		for _, rng := range t.Ranges() {
			if rng.Open != nil && slices.Contains(rng.Open.Replicas, id) && copies(t) > able {
				n++
			}
			for _, seg := range rng.Closed {
				if seg.HasData() && slices.Contains(seg.Replicas, id) && seg.WantedCopies(copies(t)) > able {
					n++
				}
			}
		}
	}
	return n
}

// held counts open segments with a replica on a broker, and closed ones with a copy there.
func held(id storage.BrokerID, topics []*metadata.Topic) (open, closed int) {
	for _, t := range topics {
		o, c := controlplane.Held(t, id)
		open, closed = open+o, closed+c
	}
	return open, closed
}

// leaves reads every vnode anew and reports whether nothing names a broker any more: what this broker has applied may be old, and a broker that is
// removed is gone for ever.
func (b *Broker) leaves(ctx context.Context, id storage.BrokerID) bool {
	ctx, cancel := context.WithTimeout(ctx, askAllPatience)
	defer cancel()
	err := nothingOn(ctx, id, b.cp.ReadAll)
	if err != nil {
		b.log.DebugContext(ctx, "decommissioned broker not removed yet", "broker", id.String(), "because", err)
	}
	return err == nil
}

// nothingOn says what prevents the removal of a broker: metadata that cannot be read, or a replica on the broker.
func nothingOn(ctx context.Context, id storage.BrokerID, readAll func(context.Context) (*metadata.Catalog, error)) error {
	all, err := readAll(ctx)
	if err != nil {
		return err
	}
	if open, closed := held(id, slices.Collect(all.Topics())); open+closed > 0 {
		return fmt.Errorf("%d open segments and %d copies are there: %w", open, closed, storage.ErrConflict)
	}
	return nil
}

// retire takes decommissioning brokers out of the cluster once nothing is left on them and no metadata group has them any more, and forgets where
// removed ones were.
func (b *Broker) retire(ctx context.Context) error {
	tick := time.NewTicker(retireEvery)
	defer tick.Stop()
	told := map[storage.BrokerID]string{}
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		st := b.cp.CachedState()
		b.members.Forget(st.WasRemoved)
		for _, r := range st.Brokers {
			if r.State != root.BrokerDecommissioning || r.ID == b.self {
				delete(told, r.ID)
				continue
			}
			text := strings.Join(b.waits(r), "; ")
			if text == "" && b.leaves(ctx, r.ID) {
				text = b.remove(ctx, r.ID)
			}
			if text != "" && told[r.ID] != text {
				told[r.ID] = text
				b.log.InfoContext(ctx, "decommission waits", "broker", r.ID.String(), "for", text)
			}
		}
		maps.DeleteFunc(told, func(id storage.BrokerID, _ string) bool {
			return !slices.ContainsFunc(st.Brokers, func(r root.Broker) bool { return r.ID == id })
		})
	}
}

// remove removes a broker, or says what that waits for.
func (b *Broker) remove(ctx context.Context, id storage.BrokerID) string {
	err := b.cp.RemoveBroker(ctx, id)
	switch {
	case err == nil:
		b.log.InfoContext(ctx, "broker removed from the cluster", "broker", id.String())
		return ""
	case ctx.Err() != nil:
		return ""
	}
	return storage.Text(err)
}
