package groups

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	"net"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

// memberChargeTimeout is how long a member waits for its user's write rate. Any session is longer.
const memberChargeTimeout = 250 * time.Millisecond

func (s *Service) findCoordinator(
	ctx context.Context, c *kafka.Call, req *kmsg.FindCoordinatorRequest, res *kmsg.FindCoordinatorResponse,
) error {
	if req.Version < 4 {
		found := s.describeCoordinator(ctx, c, req.CoordinatorType, req.CoordinatorKey)
		res.NodeID, res.Host, res.Port = found.NodeID, found.Host, found.Port
		res.ErrorCode, res.ErrorMessage = found.ErrorCode, found.ErrorMessage
	}
	for _, key := range req.CoordinatorKeys {
		res.Coordinators = append(res.Coordinators, s.describeCoordinator(ctx, c, req.CoordinatorType, key))
	}
	return nil
}

func (s *Service) describeCoordinator(
	ctx context.Context, c *kafka.Call, kind int8, name string,
) kmsg.FindCoordinatorResponseCoordinator {
	out := kmsg.FindCoordinatorResponseCoordinator{Key: name, NodeID: -1, Port: -1}
	const ofGroup, ofTransaction = 0, 1
	var broker storage.BrokerID
	var err error
	switch kind {
	case ofGroup:
		broker, err = s.locate(name), s.require(ctx, c, name, toDescribe)
	case ofTransaction:
		broker, err = c.LocateTransaction(ctx, name)
	default:
		err = c.RefuseCoordinator(ctx)
	}
	// A group has one coordinator for all listeners. If that lacks the caller's, the caller waits.
	node, ok := c.Nodes().Find(broker)
	switch {
	case err != nil && !isTransient(err):
	case err != nil || broker == 0:
		err = kerr.CoordinatorNotAvailable
	case !ok:
		err = kafka.Fail(kerr.CoordinatorNotAvailable,
			"broker %s is offline, or lacks this listener: give all brokers the same names in kafka_listeners", broker)
		if _, isOnline := s.deps.Server.Nodes().Find(broker); isOnline { // clients retry in silence
			c.Warn(ctx, "a Kafka client is waiting for a coordinator that lacks its listener", "error", err)
		}
	default:
		out.NodeID, out.Host, out.Port = node.NodeID, node.Host, node.Port
	}
	out.ErrorCode, out.ErrorMessage = c.Report(ctx, err)
	return out
}

// await starts an authorized join or sync that stores up to size bytes, and waits for its reply.
func (s *Service) await(
	ctx context.Context, c *kafka.Call, name string, caller classic.Caller, size int,
	start func(*membership.Group, classic.Waiter),
) classic.Reply {
	connected, stop := c.WhileConnected(ctx) // not for apply, whose failure affects all members
	defer stop()
	c.Ticket.Shrink(size) // the decoded request is not needed any more
	if err := s.chargeMember(connected, c, name, caller, size); err != nil {
		return classic.Reply{Err: err}
	}
	replied := make(chan classic.Reply, 1)
	if err := s.applyAs(ctx, name, caller, metadata.OwnerOf(c.Ticket.User()), func(g *membership.Group) error {
		start(g, func(r classic.Reply) { replied <- r })
		return nil
	}); err != nil {
		return classic.Reply{Err: err}
	}
	c.Ticket.Shrink(0)
	select {
	case r := <-replied:
		return r
	case <-time.After(c.Ticket.LimitWait(math.MaxInt64)): // it joins again with its next credential
	case <-c.Draining:
	case <-connected.Done():
	}
	return classic.Reply{Err: classic.ErrClosed}
}

// chargeMember counts what a request stores against its user's write rate. A member of a group with
// a table waits only briefly for that, because its session would end meanwhile.
func (s *Service) chargeMember(
	ctx context.Context, c *kafka.Call, name string, caller classic.Caller, bytes int,
) error {
	table := s.deps.ControlPlane.CachedKafkaGroup(name).Table
	if table == nil || !table.HasMember(caller.ID, caller.Instance) {
		return c.ChargeStored(ctx, bytes)
	}
	callCtx, cancel := context.WithTimeout(ctx, memberChargeTimeout)
	defer cancel()
	err := c.ChargeStored(callCtx, bytes)
	if err != nil {
		c.Warn(ctx, "a member of a Kafka group must wait for its user's write rate before it joins or changes",
			"group", access.Redact(name), "error", err)
		return s.postpone(ctx, name, caller)
	}
	return nil
}

// postpone renews a member's session, and returns the error on which it repeats its whole request.
func (s *Service) postpone(ctx context.Context, name string, caller classic.Caller) error {
	// A client that disconnects must not make the step fail, which would affect all members.
	return s.apply(context.WithoutCancel(ctx), name, classic.Caller{}, func(g *membership.Group) error {
		g.Renew(caller, s.now())
		return consumer.ErrBusy
	})
}

// describeClient returns the client's ID and host as a member has them.
func describeClient(c *kafka.Call) (id, host string) {
	host, _, _ = net.SplitHostPort(c.Peer)
	return fmt.Sprintf("%.200s", access.Redact(c.ClientID)), "/" + host
}

func parseJoin(c *kafka.Call, req *kmsg.JoinGroupRequest) classic.Join {
	client, host := describeClient(c)
	j := classic.Join{
		Member: classic.Member{
			ID: req.MemberID, Instance: orEmpty(req.InstanceID), ClientID: client, Host: host,
			SessionMS:   req.SessionTimeoutMillis,
			RebalanceMS: cmp.Or(max(req.RebalanceTimeoutMillis, 0), req.SessionTimeoutMillis),
		},
		ProtocolType: req.ProtocolType, ConfirmsID: req.Version >= 4, SkipsAssignment: req.Version >= 9,
	}
	// A static leader recognizes its former ID by this prefix.
	j.NewID = fmt.Sprintf("%.249s-%s", cmp.Or(j.Instance, client), rand.Text())
	for _, p := range req.Protocols {
		j.Protocols = append(j.Protocols, classic.Protocol{Name: p.Name, Metadata: string(p.Metadata)})
	}
	return j
}

func (s *Service) join(
	ctx context.Context,
	c *kafka.Call,
	req *kmsg.JoinGroupRequest,
	res *kmsg.JoinGroupResponse,
) error {
	j := parseJoin(c, req)
	*req = kmsg.JoinGroupRequest{Group: req.Group, MemberID: req.MemberID} // frees the rest for the wait
	r := s.awaitJoin(ctx, c, req.Group, j)
	res.MemberID = cmp.Or(r.MemberID, req.MemberID)
	res.ErrorCode = report(ctx, c, req.Group, r.Err)
	if r.Err != nil {
		return nil //nolint:nilerr // the response has the error
	}
	res.Generation, res.LeaderID, res.SkipAssignment = r.Generation, r.Leader, r.Assigned
	res.ProtocolType, res.Protocol = &r.ProtocolType, &r.Protocol
	for _, m := range r.Members {
		if err := c.ReserveEntries(1, m.Size()); err != nil {
			return err
		}
		subscription, _ := m.FindMetadata(r.Protocol)
		res.Members = append(res.Members, kmsg.JoinGroupResponseMember{
			MemberID: m.ID, InstanceID: orNull(m.Instance), ProtocolMetadata: []byte(subscription),
		})
	}
	return nil
}

func (s *Service) sync(
	ctx context.Context,
	c *kafka.Call,
	req *kmsg.SyncGroupRequest,
	res *kmsg.SyncGroupResponse,
) error {
	in := classic.Sync{
		Caller:       classic.Caller{ID: req.MemberID, Instance: orEmpty(req.InstanceID), Generation: req.Generation},
		ProtocolType: orEmpty(req.ProtocolType), Protocol: orEmpty(req.Protocol), Assignments: map[string]string{},
	}
	size := 0
	for _, a := range req.GroupAssignment {
		size += len(a.MemberAssignment)
		in.Assignments[a.MemberID] = string(a.MemberAssignment)
	}
	*req = kmsg.SyncGroupRequest{Group: req.Group} // frees the rest for the wait
	err := authorizeAssignments(ctx, c, req.Group, in)
	if err == nil {
		err = s.authorize(ctx, c, req.Group)
	}
	if err != nil {
		res.ErrorCode = report(ctx, c, req.Group, err)
		return nil
	}
	r := s.await(ctx, c, req.Group, in.Caller, size,
		func(g *membership.Group, w classic.Waiter) { g.Sync(in, w, s.now()) })
	if err := c.ReserveEntries(0, len(r.Assignment)); err != nil {
		return err
	}
	res.ErrorCode, res.MemberAssignment = report(ctx, c, req.Group, r.Err), []byte(r.Assignment)
	res.ProtocolType, res.Protocol = orNull(r.ProtocolType), orNull(r.Protocol)
	return nil
}

func (s *Service) heartbeat(
	ctx context.Context, c *kafka.Call, req *kmsg.HeartbeatRequest, res *kmsg.HeartbeatResponse,
) error {
	caller := classic.Caller{ID: req.MemberID, Instance: orEmpty(req.InstanceID), Generation: req.Generation}
	err := s.authorize(ctx, c, req.Group)
	if err == nil {
		err = s.renewClassic(ctx, c, req.Group, caller)
	}
	res.ErrorCode = report(ctx, c, req.Group, err)
	return nil
}

// renewClassic also looks for new topics and changed grants, if the coordinator assigns partitions.
func (s *Service) renewClassic(ctx context.Context, c *kafka.Call, name string, caller classic.Caller) error {
	r := s.newResolver(c, name, caller)
	if !r.isMember {
		return s.apply(ctx, name, caller, func(g *membership.Group) error { return g.Heartbeat(caller, nil, s.now()) })
	}
	err := r.apply(ctx, r.current.Selector, func(g *membership.Group, resolved consumer.Subscription) error {
		return g.Heartbeat(caller, &resolved, s.now())
	})
	if errors.Is(err, classic.ErrFull) { // clients report this error only for a join
		return classic.ErrRebalancing
	}
	return err
}

// awaitJoin resolves the member's subscription if the coordinator assigns the group's partitions.
// The group refuses a malformed one.
func (s *Service) awaitJoin(ctx context.Context, c *kafka.Call, name string, j classic.Join) classic.Reply {
	err := s.authorize(ctx, c, name)
	if err != nil {
		return classic.Reply{Err: err}
	}
	size := j.Size()
	if s.deps.ControlPlane.CachedKafkaGroup(name).Stamp == 0 {
		size += metadata.KafkaEntryBytes
	}
	r := s.newResolver(c, name, classic.Caller{ID: j.ID, Instance: j.Instance})
	try := func(resolved *consumer.Subscription) classic.Reply {
		return s.await(ctx, c, name, r.caller, size,
			func(g *membership.Group, w classic.Waiter) { g.Join(j, resolved, w, s.now()) })
	}
	if r.table == nil {
		return try(nil)
	}
	var requested classic.Subscription
	if len(j.Protocols) > 0 {
		requested, _ = classic.ParseSubscription(j.Protocols[0].Metadata)
	}
	if len(requested.Topics) > consumer.MaxTopics {
		return classic.Reply{Err: classic.ErrFull}
	}
	resolved := r.resolve(ctx, consumer.NewSelector(requested.Topics))
	size += r.measureTopics(resolved)
	return try(&resolved)
}

func (s *Service) leave(
	ctx context.Context, c *kafka.Call, req *kmsg.LeaveGroupRequest, res *kmsg.LeaveGroupResponse,
) error {
	err := s.authorize(ctx, c, req.Group)
	if err != nil {
		res.ErrorCode = report(ctx, c, req.Group, err)
		return nil
	}
	err = s.apply(ctx, req.Group, classic.Caller{}, func(g *membership.Group) error {
		if req.Version < 3 {
			return g.Leave(req.MemberID, "", s.now())
		}
		for _, m := range req.Members {
			err := g.Leave(m.MemberID, orEmpty(m.InstanceID), s.now())
			res.Members = append(res.Members, kmsg.LeaveGroupResponseMember{
				MemberID: m.MemberID, InstanceID: m.InstanceID, ErrorCode: report(ctx, c, req.Group, err),
			})
		}
		return nil
	})
	res.ErrorCode = report(ctx, c, req.Group, err)
	return nil
}
