package kafka

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// readMetric is findSample for the first broker.
func (c *cluster) readMetric(pattern string) float64 {
	text, err := scrape(c.t.Context(), c.Brokers[0])
	check(c.t, err)
	return findSample(text, pattern)
}

func scrape(ctx context.Context, b *testcluster.Broker) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, b.OpsURL()+"/metrics", nil)
	if err != nil {
		return nil, err
	}
	key, _ := newKey("admin")
	res, err := bearer(key).RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	return io.ReadAll(res.Body)
}

// findSample returns the first sample that matches a pattern, or 0.
func findSample(text []byte, pattern string) (value float64) {
	if found := regexp.MustCompile(`(?m)^malachi_` + pattern + `.* (\S+)$`).FindSubmatch(text); found != nil {
		value, _ = strconv.ParseFloat(string(found[1]), 64)
	}
	return value
}

// wantDelayed checks that a call of the user "app" waits at its rate limit, and then lifts that.
func (c *cluster) wantDelayed(user *v1.User, call func() error) {
	c.t.Helper()
	const throttled = `user_throttled.*"app"`
	before, done := c.readMetric(throttled), make(chan error, 1)
	go func() { done <- call() }()
	testwait.Until(c.t, "the call is delayed", func() bool { return len(done) > 0 || c.readMetric(throttled) > before })
	if len(done) > 0 {
		c.t.Fatalf("the call was not delayed: %v", <-done)
	}
	user.Limits.WriteBytesPerSecond = 0
	c.addUser(user)
	check(c.t, <-done)
}

func joinRequest(group string, subscriptionBytes int) *kmsg.JoinGroupRequest {
	return &kmsg.JoinGroupRequest{
		Group: group, SessionTimeoutMillis: 600_000, ProtocolType: "test",
		Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "p", Metadata: make([]byte, subscriptionBytes)}},
	}
}

func (w wire) join(req *kmsg.JoinGroupRequest) (*kmsg.JoinGroupResponse, error) {
	res := w.call(req).(*kmsg.JoinGroupResponse)
	return res, kerr.ErrorForCode(res.ErrorCode)
}

func startLimited(t *testing.T) (*cluster, *v1.User, string) {
	c, all := startEnforcing(t), []string{"*"}
	user := &v1.User{
		Name: "app", Grants: &v1.Grants{Consume: []string{"t/*"}, Group: all, Manage: all},
		Limits: &v1.UserLimits{WriteBytesPerSecond: 1024, OpenCalls: 1},
	}
	c.createPartitioned("t", 1)
	return c, user, c.addUser(user)
}

func TestGrowingGroupsCountAgainstTheWriteRate(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c, user, key := startLimited(t)
	w, _ := c.signIn(key)
	check(t, w.commit("old", "t", place{}, "note"))
	if got := c.readMetric(`user_written.*"app"`); got != 2048+32+4 {
		t.Fatalf("the first commit counts as %v bytes", got)
	}
	m, err := w.join(joinRequest("g", 0))
	check(t, err)
	w.call(&kmsg.SyncGroupRequest{ // it leaves a debt of 15 minutes
		Group: "g", Generation: m.Generation, MemberID: m.MemberID,
		GroupAssignment: []kmsg.SyncGroupRequestGroupAssignment{
			{MemberID: m.MemberID, MemberAssignment: make([]byte, 900<<10)},
		},
	})
	beat := w.call(&kmsg.HeartbeatRequest{Group: "g", Generation: m.Generation, MemberID: m.MemberID})
	check(t, kerr.ErrorForCode(beat.(*kmsg.HeartbeatResponse).ErrorCode))
	check(t, w.commit("old", "t", place{0, 1}, "same"))
	wantError(t, w.commit("old", "t", place{0, 2}, "longer"), kerr.NotCoordinator)
	c.wantDelayed(user, func() error { _, err := w.join(joinRequest("new", 0)); return err })
}

func TestAdminChangeIsOneOpenCallAndWaitsForItsRate(t *testing.T) {
	t.Parallel()
	c, user, key := startLimited(t)
	a, _ := c.connectAdmin(withKey(key), kgo.RequestTimeoutOverhead(testwait.Limit))
	check(t, a.create("first", 1))
	w, _ := c.signIn(key)
	_, err := w.join(joinRequest("g", 250<<10)) // it leaves a debt of four minutes
	check(t, err)
	c.wantDelayed(user, func() error { return a.create("second", 1) })
}

func TestWaitingJoinEndsWithItsConnection(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	first, second := c.dial(0), c.dial(0)
	_, err := first.join(joinRequest("g", 0))
	check(t, err)
	second.Write(new(kmsg.RequestFormatter).AppendRequest(nil, joinRequest("g", 0), 1))
	testwait.Until(t, "the join waits", func() bool { return len(first.describeGroup("g").Members) == 2 })
	second.Close()
	testwait.Until(t, "one connection is left", func() bool { return c.readMetric("kafka_connections") == 1 })

	static := joinRequest("g", 0)
	static.Version, static.InstanceID = 5, new(strings.Repeat("x", 250))
	_, err = first.join(static)
	wantError(t, err, kerr.InvalidRequest)
}

func TestOversizedJoinOrAssignmentGetsAFinalError(t *testing.T) {
	t.Parallel()
	w := start(t, testcluster.New(t, 1)).dial(0)
	_, err := w.join(joinRequest("g", 2<<20))
	wantError(t, err, kerr.GroupMaxSizeReached)
	res := w.call(&kmsg.SyncGroupRequest{
		Group: "g", GroupAssignment: []kmsg.SyncGroupRequestGroupAssignment{{MemberAssignment: make([]byte, 2<<20)}},
	})
	wantError(t, kerr.ErrorForCode(res.(*kmsg.SyncGroupResponse).ErrorCode), kerr.GroupMaxSizeReached)
	_, err = w.join(joinRequest("g", 0))
	check(t, err)
}

func TestOversizedCommitGetsAFinalError(t *testing.T) {
	t.Parallel()
	c, _, key := startLimited(t)
	w, _ := c.signIn(key)
	res := w.call(&kmsg.OffsetCommitRequest{Version: 7, Group: "g", Topics: []kmsg.OffsetCommitRequestTopic{
		{Topic: "t", Partitions: make([]kmsg.OffsetCommitRequestTopicPartition, 20_000)},
	}})
	code := res.(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode
	wantError(t, kerr.ErrorForCode(code), kerr.InvalidCommitOffsetSize)
	check(t, w.commit("g", "t", place{}, ""))
}

func TestBadInputSparesOtherRequests(t *testing.T) {
	inv.Covers(t, "INV-O10")
	t.Parallel()
	c, good := start(t, testcluster.New(t, 1), "t", "other"), kmsg.Record{Value: []byte("v")}
	bystander := c.dial(0)
	for input, cause := range map[string]string{
		"GET / HTTP/1.1\r\n\r\n":                           "an HTTP client called the Kafka port",
		"\x16\x03\x01 a client hello":                      "a peer with TLS called a port without TLS",
		"\x7f\x00\x00\x00\x00\x03\x00\x08\x00\x00\x00\x01": "oversized request",
	} {
		conn, err := net.Dial("tcp", c.seeds[0])
		check(t, err)
		io.WriteString(conn, input)
		io.ReadAll(conn)
		conn.Close()
		c.awaitLog(cause)
	}

	k := c.connect(kgo.ProducerBatchMaxBytes(32<<20), kgo.ProducerBatchCompression(kgo.ZstdCompression()))
	bomb := &kgo.Record{Topic: "t", Value: make([]byte, 20<<20)}
	wantError(t, k.ProduceSync(t.Context(), bomb).FirstErr(), kerr.MessageTooLarge)
	c.awaitLog("a batch of a Kafka producer failed") // so it was not the client that refused it

	both := request("t", 0, 0, good, kmsg.Record{Headers: make([]kmsg.Header, 65)})
	both.Topics = append(both.Topics, request("other", 0, 0, good).Topics...)
	wantError(t, c.dial(0).produce(both), kerr.InvalidRecord)
	c.wantCount("other", 1)

	check(t, bystander.produce(request("t", 0, 0, good)))
	c.wantCount("t", 1)
}

func TestWaitingCallsEndWithTheirCredential(t *testing.T) {
	inv.Covers(t, "INV-O9")
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	first, _ := c.signIn(c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Group: []string{"g"}}}))
	_, err := first.join(joinRequest("g", 0))
	check(t, err)
	// The join would wait ten minutes for the first member. A slow machine can also miss the token.
	token := testcluster.Call(t, c.native.Access().CreateToken,
		&v1.CreateTokenRequest{AllGrants: true, Lifetime: durationpb.New(3 * time.Second)}).GetToken()
	second, _ := c.signIn(token)
	second.SetDeadline(time.Now().Add(testwait.Limit))
	second.Write(new(kmsg.RequestFormatter).AppendRequest(nil, joinRequest("g", 0), 1))
	if _, err := second.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("a join outlasts its token")
	}
}

func TestUserCannotFillTheRoomOfOthersGroups(t *testing.T) {
	inv.Covers(t, "INV-O11")
	if testing.Short() {
		t.Skip("stores 96 MiB of metadata")
	}
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 32)
	signIn := func(user string) wire {
		w, _ := c.signIn(c.addUser(&v1.User{
			Name: user, Grants: &v1.Grants{Group: []string{user + "*"}, Consume: []string{"t/" + user + "*"}},
		}))
		return w
	}
	greedy, topic := signIn("greedy"), kmsg.OffsetCommitRequestTopic{Topic: "t"}
	for p := range int32(32) {
		topic.Partitions = append(topic.Partitions,
			kmsg.OffsetCommitRequestTopicPartition{Partition: p, Metadata: new(strings.Repeat("x", 4096))})
	}
	for i, code := 0, int16(0); code == 0; i++ {
		code = greedy.call(&kmsg.OffsetCommitRequest{
			Version: 2, Group: fmt.Sprint("greedy", i), Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{topic},
		}).(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode
	}
	c.awaitLog("reached its share")
	other := signIn("other")
	_, err := other.join(joinRequest("other", 200<<10))
	check(t, err)
	_, err = greedy.join(joinRequest("greedy", 200<<10))
	wantError(t, err, kerr.GroupMaxSizeReached)
}

// The test is not parallel, because it counts the allocations of the whole process.
func TestNoListMakesTheBrokerAllocateMuch(t *testing.T) {
	inv.Covers(t, "INV-O10")
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 64)
	w := c.dial(0)
	check(t, w.commit("g", "t", place{}, strings.Repeat("x", 4096)))
	_, err := w.join(joinRequest("m", 200<<10))
	check(t, err)
	var tagged kmsg.SyncGroupRequestGroupAssignment
	tagged.UnknownTags.Set(9, nil)
	repeated := kmsg.OffsetFetchRequestTopic{Topic: "t", Partitions: make([]int32, 100)}
	invalid := make([]string, 16_000)
	for i := range invalid {
		invalid[i] = fmt.Sprint("\xff", i)
	}
	for _, req := range []kmsg.Request{
		&kmsg.MetadataRequest{Version: 1, Topics: slices.Repeat([]kmsg.MetadataRequestTopic{{Topic: new("t")}}, 80_000)},
		&kmsg.DescribeGroupsRequest{Groups: slices.Repeat([]string{"m"}, 80_000)},
		&kmsg.OffsetFetchRequest{Version: 5, Group: "g", Topics: slices.Repeat([]kmsg.OffsetFetchRequestTopic{repeated}, 600)},
		&kmsg.DescribeConfigsRequest{Resources: slices.Repeat(
			[]kmsg.DescribeConfigsRequestResource{{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "t"}}, 30_000)},
		&kmsg.SyncGroupRequest{Version: 4, GroupAssignment: slices.Repeat([]kmsg.SyncGroupRequestGroupAssignment{tagged}, 190_000)},
		&kmsg.DeleteGroupsRequest{Groups: make([]string, 120_000)},
		&kmsg.DeleteGroupsRequest{Groups: invalid},
	} {
		var before, after runtime.MemStats
		w, encoded := c.dial(0), new(kmsg.RequestFormatter).AppendRequest(nil, req, 1)
		runtime.ReadMemStats(&before)
		w.Write(encoded)
		w.Read(make([]byte, 1))
		runtime.ReadMemStats(&after)
		allocated := (after.TotalAlloc - before.TotalAlloc) >> 20
		t.Logf("%T of %d bytes: %d MiB", req, len(encoded), allocated)
		if allocated > 32 {
			t.Fail()
		}
	}
}
