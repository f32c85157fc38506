package access

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// One broker has no elections or failovers, so every failure is due to the gate.
func TestModesSwitchUnderLoad(t *testing.T) {
	t.Parallel()
	c, ctx := startCluster(t, 1), t.Context()
	c.addTopics("shop.a")
	c.setMode(v1.AccessMode_OPEN)
	asAdmin(
		c,
		caller.PutUser,
		&v1.PutUserRequest{User: &v1.User{Name: "anonymous", Grants: tenant("shop").GetGrants()}},
	)
	asAdmin(c, caller.Produce, record("shop.a", "first"))
	key := c.addUser(tenant("shop"))
	token, err := c.as(key, 0).CreateToken(ctx, &v1.CreateTokenRequest{AllGrants: true})
	check(t, err)
	var (
		load    sync.WaitGroup
		stop    atomic.Bool
		written [3]atomic.Int64
	)
	defer load.Wait()
	defer stop.Store(true)
	for i, credential := range []string{key, token.GetToken(), ""} {
		own := c.as(credential, 0)
		stream, err := own.Subscribe(ctx, &v1.SubscribeRequest{Topic: "shop.a", HeartbeatMs: 100})
		check(t, err)
		load.Go(func() {
			for !stop.Load() {
				if err := errors.Join(failure(own.Produce(ctx, record("shop.a", "x"))),
					failure(own.Fetch(ctx, &v1.FetchRequest{Topic: "shop.a", MaxRecords: 1})),
					failure(stream.Receive())); err != nil {
					t.Errorf("caller %d: %v", i, err)
					stop.Store(true)
				}
				written[i].Add(1)
			}
		})
	}
	for range 3 {
		for _, mode := range []v1.AccessMode{v1.AccessMode_AUDIT, v1.AccessMode_ENFORCE, v1.AccessMode_OPEN, v1.AccessMode_ENFORCE} {
			c.setMode(mode)
			for i := range written {
				before := written[i].Load()
				testwait.NoError(t, "the caller makes progress", func() error {
					if written[i].Load() < before+2 && !stop.Load() {
						return fmt.Errorf("caller %d is stuck in mode %v", i, mode)
					}
					return nil
				})
			}
		}
	}
	if denials := asAdmin(c, caller.GetAccessStatus, &v1.GetAccessStatusRequest{}).GetDenials(); len(denials) > 0 {
		t.Errorf("denials: %v", denials)
	}
}

func TestRevocationReachesEveryBroker(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O9")
	c, ctx := startCluster(t, 3), t.Context()
	c.addTopics("shop.a")
	key := c.addUser(tenant("shop"))
	var streams []func() (*v1.SubscribeResponse, error)
	for i := range c.Brokers {
		testwait.NoError(t, "the subscription starts", func() error {
			stream, err := c.as(key, i).Subscribe(ctx, &v1.SubscribeRequest{Topic: "shop.a"})
			if err == nil {
				_, err = stream.Receive()
			}
			if err == nil {
				streams = append(streams, stream.Receive)
			} else if connect.CodeOf(err) != connect.CodeUnavailable {
				t.Fatalf("broker %d refuses a new key: %v", i, err)
			}
			return err
		})
	}
	testwait.NoError(
		t,
		"all brokers confirm the change",
		func() error { // a retry with the version that it read confirms again
			out, err := c.as(c.adminKey, 0).
				PutUser(ctx, &v1.PutUserRequest{User: tenant("shop"), ExpectVersion: new(uint64(2))})
			if err == nil && len(out.GetUnconfirmedBrokers()) > 0 {
				return fmt.Errorf("unconfirmed: %v", out.GetUnconfirmedBrokers())
			}
			return err
		},
	)
	asAdmin(c, caller.Produce, record("shop.a", "after the revocation"))
	for i, receive := range streams {
		if page, err := receive(); err == nil && !page.GetHeartbeat() {
			t.Errorf("broker %d sent %v", i, page)
		} else if err == nil {
			for err == nil && page.GetHeartbeat() { // a slow revocation leaves several queued
				page, err = receive()
			}
			wantDenied(t, err)
		}
		wantDenied(t, failure(c.as(key, i).Fetch(ctx, &v1.FetchRequest{Topic: "shop.a"})))
	}
	testwait.NoError(t, "the status is complete", func() error {
		status := asAdmin(c, caller.GetAccessStatus, &v1.GetAccessStatusRequest{})
		for i := range c.Brokers {
			_, _ = c.as(key, i).WhoAmI(ctx, &v1.WhoAmIRequest{})
		}
		if d := status.GetDenials(); len(d) != 1 || d[0].GetCount() < 3 || len(status.GetKeys()) != 2 ||
			len(status.GetWarnings()) != 1 || !strings.Contains(status.GetWarnings()[0], "tls_ca") {
			return fmt.Errorf("status: %v", status)
		}
		return nil
	})
}

// wantDenied accepts UNAVAILABLE, which a broker returns instead of a denial during an election.
func wantDenied(t *testing.T, err error) {
	t.Helper()
	if err == nil || connect.CodeOf(err) != connect.CodeUnavailable {
		wantCode(t, err, connect.CodeUnauthenticated)
	}
}

// addShardInOtherZones adds two brokers and a shard that they keep available, while the first three
// brokers remain the voters of the root group. It returns the name of a topic in that shard.
func (c *cluster) addShardInOtherZones() string {
	awaitVoters := func(groups int) {
		testwait.NoError(c.t, "the voters are in place", func() error {
			all := asAdmin(c, caller.GetClusterStatus, &v1.GetClusterStatusRequest{}).GetGroups()
			if len(all) != groups || slices.ContainsFunc(all, func(g *v1.MetadataGroup) bool {
				return len(g.GetVoters()) != 3 || len(g.GetNonVoting()) != len(c.Brokers)-3 || g.GetWaits() != ""
			}) {
				return fmt.Errorf("groups: %v", all)
			}
			return nil
		})
	}
	awaitVoters(2)
	for _, zone := range []string{"b", "c"} {
		b := c.Add(c.Brokers[0])
		c.configure(b, zone)
		b.Start()
	}
	awaitVoters(2)
	for added := 1; ; added++ { // a shard's voters are the brokers that catch up first
		asAdmin(c, caller.AddVnode, &v1.AddVnodeRequest{Nonce: fmt.Sprint(added)})
		awaitVoters(2 + added)
		var vnodes []*v1.Vnode
		testwait.NoError(c.t, "the split has finished", func() error {
			if vnodes = asAdmin(c, caller.ListVnodes, &v1.ListVnodesRequest{}).GetVnodes(); slices.ContainsFunc(vnodes,
				func(v *v1.Vnode) bool { return v.GetState() != v1.Vnode_ACTIVE }) {
				return fmt.Errorf("vnodes: %v", vnodes)
			}
			return nil
		})
		if !c.survivesSecondAndThirdBroker(int32(added)) {
			continue
		}
		v := vnodes[slices.IndexFunc(vnodes, func(v *v1.Vnode) bool { return v.GetId() == int32(added) })]
		first, err := strconv.ParseUint(v.GetFirstHash(), 0, 64)
		last, lastErr := strconv.ParseUint(v.GetToken(), 0, 64)
		check(c.t, errors.Join(err, lastErr))
		for i := 0; ; i++ {
			if name := fmt.Sprint("shop.", i); (metadata.Arc{First: first, Last: last}).Holds(metadata.HashName(name)) {
				return name
			}
		}
	}
}

// survivesSecondAndThirdBroker reports whether a shard keeps its quorum without those brokers.
func (c *cluster) survivesSecondAndThirdBroker(vnode int32) bool {
	status := asAdmin(c, caller.GetClusterStatus, &v1.GetClusterStatusRequest{})
	left := 0
	for _, g := range status.GetGroups() {
		for _, b := range status.GetBrokers() {
			if at := b.GetAddresses()["api"]; g.GetVnode() == vnode && slices.Contains(g.GetVoters(), b.GetId()) &&
				at != c.Brokers[1].API && at != c.Brokers[2].API {
				left++
			}
		}
	}
	return left >= 2
}

func TestKnownUsersWorkWhileRootHasNoQuorum(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O4")
	if testing.Short() {
		t.Skip("waits for timeouts")
	}
	c, ctx := startCluster(t, 3), t.Context()
	topic := c.addShardInOtherZones()
	c.addTopics(topic)
	key := c.addUser(tenant("shop"))
	shop, read := c.as(key, 0), &v1.FetchRequest{Topic: topic, MaxRecords: 1}
	testwait.NoError(t, "a write succeeds", func() error { return failure(shop.Produce(ctx, record(topic, "before"))) })

	c.Brokers[2].Stop()
	testwait.NoError(t, "only the stopped broker is unconfirmed", func() error {
		out := asAdmin(c, caller.SetAccess, &v1.SetAccessRequest{RevokeTokens: true})
		if len(out.GetUnconfirmedBrokers()) == 0 {
			t.Fatal("a stopped broker confirmed a revocation")
		} else if len(out.GetUnconfirmedBrokers()) > 1 {
			return fmt.Errorf("unconfirmed: %v", out.GetUnconfirmedBrokers())
		}
		return nil
	})
	c.Brokers[1].Stop()
	unknown, _ := newKey(t)
	wantCode(t, failure(c.as(unknown, 0).Fetch(ctx, read)), connect.CodeUnavailable)
	token, err := shop.CreateToken(ctx, &v1.CreateTokenRequest{AllGrants: true})
	check(t, err)
	for _, credential := range []string{key, token.GetToken()} {
		for _, i := range []int{0, 3, 4} {
			own := c.as(credential, i)
			testwait.NoError(t, "a write succeeds", func() error {
				return failure(own.Produce(ctx, record(topic, "without root")))
			})
			testwait.NoError(c.t, "a read succeeds", func() error { return failure(own.Fetch(ctx, read)) })
		}
	}
	testwait.NoError(c.t, "a poll succeeds", func() error {
		return failure(shop.Poll(ctx, &v1.PollRequest{Topic: topic, Group: "g"}))
	})

	// A broker that starts without a quorum cannot load the users.
	c.Brokers[0].Stop()
	c.Brokers[0].Launch()
	metrics := c.Brokers[0].OpsURL() + "/metrics"
	testwait.NoError(c.t, "metrics are served", func() error {
		if status, body := c.get(metrics, c.adminKey); status != http.StatusOK {
			return errors.New(body)
		}
		return nil
	})
	if status, _ := c.get(metrics, ""); status != http.StatusServiceUnavailable {
		t.Errorf("a starting broker serves metrics with status %d", status)
	}
	wantCode(t, failure(c.as("", 0).Fetch(ctx, read)), connect.CodeUnavailable)
	c.Brokers[1].Launch()
	testwait.NoError(c.t, "a read succeeds", func() error { return failure(shop.Fetch(ctx, read)) })
	wantDenied(t, failure(c.as("", 0).Fetch(ctx, read)))
}

func TestLimitsApplyToRealCalls(t *testing.T) {
	t.Parallel()
	c, ctx := startCluster(t, 1), t.Context()
	c.addTopics("shop.a")
	user := tenant("shop")
	user.Limits = &v1.UserLimits{WriteBytesPerSecond: 2 << 10, ReadBytesPerSecond: 2 << 10}
	value := strings.Repeat("x", 1<<19) // a debt of four minutes
	for protocol, options := range protocols {
		user.Name = strings.ReplaceAll(protocol, " ", "-")
		shop := c.as(c.addUser(user), 0, options...)
		check(t, failure(shop.Produce(ctx, record("shop.a", value))))
		wantCode(t, failure(shop.Produce(ctx, record("shop.a", "x"))), connect.CodeResourceExhausted)
		read := &v1.FetchRequest{Topic: "shop.a", MaxRecords: 1}
		check(t, failure(shop.Fetch(ctx, read)))
		testwait.NoError(t, "the limit applies", func() error { // the response is charged after it is sent
			_, err := shop.Fetch(ctx, &v1.FetchRequest{Topic: "shop.none"})
			if !strings.Contains(fmt.Sprint(err), "limit") {
				return fmt.Errorf("%s: not limited: %w", protocol, err)
			}
			return nil
		})
	}
}
