package access

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/ingest"
)

// metric returns the sum of the first broker's series that have a name and contain a label.
func (c *cluster) metric(name, label string) (sum float64) {
	_, text := c.get(c.Brokers[0].OpsURL()+"/metrics", c.adminKey)
	found := false
	for line := range strings.Lines(text) {
		if strings.HasPrefix(line, name+"{") && strings.Contains(line, label) {
			n, err := strconv.ParseFloat(strings.TrimSpace(line[strings.LastIndex(line, " "):]), 64)
			check(c.t, err)
			sum, found = sum+n, true
		}
	}
	if !found {
		c.t.Fatalf("no series %s with %s", name, label)
	}
	return sum
}

func (c *cluster) awaitReserved(budget string, ok func(bytes float64) bool) {
	testwait.NoError(c.t, "the reserved bytes are as expected", func() error {
		if n := c.metric("malachi_admission_reserved_bytes", budget); !ok(n) {
			return fmt.Errorf("%v bytes are reserved in %s", n, budget)
		}
		return nil
	})
}

// listPostPaths returns a path for every route of the API port that takes a body.
func listPostPaths() (paths []string) {
	services := ingest.Mount(rpc.Services{Produce: api.UnimplementedProduceServiceHandler{}}, nil, nil)
	for _, pattern := range rpc.Patterns(services) {
		path := strings.ReplaceAll(strings.TrimPrefix(pattern, "POST "), "{topic}", "shop.a")
		if strings.HasPrefix(path, "/grpc.health.") {
			paths = append(paths, path+"Check", path+"Watch")
		} else if !strings.HasSuffix(path, "/") && !strings.HasPrefix(path, "GET ") {
			paths = append(paths, path)
		}
	}
	return paths
}

// sendRaw writes a request over HTTP/1.1 that announces size bytes, and sends only body.
func (c *cluster) sendRaw(path, credential, contentType string, size int, body string) net.Conn {
	conn, err := (&net.Dialer{}).DialContext(c.t.Context(), "tcp", c.Brokers[0].API)
	check(c.t, err)
	c.t.Cleanup(func() { _ = conn.Close() })
	if credential != "" {
		credential = "Authorization: Bearer " + credential + "\r\n"
	}
	_, err = fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: localhost\r\n%s: shop.a\r\n%sContent-Type: %s\r\n"+
		"Content-Length: %d\r\n\r\n%s", path, rpc.TopicHeader, credential, contentType, size, body)
	check(c.t, err)
	return conn
}

// postFrame sends one gRPC message of unknown length, and returns the HTTP and gRPC statuses.
func (c *cluster) postFrame(path, credential string, message []byte) string {
	contentType, body := "application/json", message
	if !strings.HasPrefix(path, "/v1/") {
		flags := map[bool]byte{true: 1}[message[0] == 0x1f]
		contentType = "application/grpc+json"
		body = append(binary.BigEndian.AppendUint32([]byte{flags}, uint32(len(message))), message...)
	}
	req, err := http.NewRequestWithContext(c.t.Context(), http.MethodPost, c.Brokers[0].URL()+path,
		io.MultiReader(bytes.NewReader(body)))
	check(c.t, err)
	req.Header = http.Header{"Content-Type": {contentType}, "Grpc-Encoding": {"gzip"}, rpc.TopicHeader: {"shop.a"}}
	res, err := bearer{c.http, credential}.RoundTrip(req)
	check(c.t, err)
	defer func() { _ = res.Body.Close() }()
	_, _ = io.Copy(io.Discard, res.Body)
	return fmt.Sprint(res.StatusCode, "/", res.Header.Get("Grpc-Status"), res.Trailer.Get("Grpc-Status"))
}

func (c *cluster) mustWriteAndRead(key, topic string) {
	c.t.Helper()
	_, err := c.as(key, 0).Produce(c.t.Context(), record(topic, strings.Repeat("x", 500<<10)))
	check(c.t, err)
	_, err = c.as(key, 0).Fetch(c.t.Context(), &v1.FetchRequest{Topic: topic})
	check(c.t, err)
}

// The routes come from the route table, so a new one joins this test.
func TestCallersWithoutACredentialHoldNoMemoryOfTenants(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O10", "INV-O11")
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	key := c.addUser(tenant("shop"))
	large := []byte("{" + strings.Repeat(" ", 1<<20) + "}")
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	_, err := w.Write(large)
	check(t, err)
	check(t, w.Close())

	var stalled []net.Conn
	for _, path := range listPostPaths() {
		for _, message := range [][]byte{large, packed.Bytes()} {
			// Refused for the credential or for the size. A slow broker cannot confirm a denial.
			refusals := []string{"401/", "503/", "200/16", "200/14", "200/8"}
			if strings.HasPrefix(path, "/grpc.health.") {
				refusals = append(refusals, "200/2") // its library tries to skip the message, and cannot
			}
			if got := c.postFrame(path, "", message); !slices.Contains(refusals, got) {
				t.Errorf("%s: a message of %d bytes gets the status %s", path, len(message), got)
			}
		}
		for _, size := range []int{4000, 8 << 20} {
			stalled = append(stalled, c.sendRaw(path, "", "application/json", size, "{"))
		}
	}
	c.awaitReserved("", func(n float64) bool { return n > 0 })
	if n := c.metric("malachi_admission_reserved_bytes", "requests"); n != 0 {
		t.Errorf("they hold %v bytes of the tenants' budget", n)
	}
	c.mustWriteAndRead(key, "shop.a")
	for _, conn := range stalled {
		check(t, conn.Close())
	}
	c.awaitReserved("", func(n float64) bool { return n == 0 })
}

func TestOversizedRequestIsRefusedBeforeItsBody(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O10")
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	writer, reader := c.addUser(tenant("shop")), c.addUser(&v1.User{Name: "r", Grants: principals["read"]})
	for _, tc := range []struct {
		path, key string
		size      int
		want      string
	}{
		{api.ProduceServiceProduceProcedure, writer, 9 << 20, "request_bytes"},
		{"/v1/topics/shop.a/records", writer, 65 << 20, "body_bytes"},
		{api.AccessServiceWhoAmIProcedure, writer, 5000, "guest_request_bytes"},
		{api.ProduceServiceProduceProcedure, reader, 5000, "has no `write` grant"},
		{"/v1/topics/shop.a/records", reader, 5000, "lacks the grant `write shop.a`"},
	} {
		testwait.NoError(t, "the broker responds as expected", func() error {
			res, err := http.ReadResponse(
				bufio.NewReader(c.sendRaw(tc.path, tc.key, "application/json", tc.size, "")),
				nil,
			)
			check(t, err)
			defer func() { _ = res.Body.Close() }()
			if text, _ := io.ReadAll(res.Body); !strings.Contains(string(text), tc.want) {
				return fmt.Errorf("%s, %d bytes: want %q in %s", tc.path, tc.size, tc.want, text)
			}
			return nil
		})
	}
}

func TestStalledTenantLeavesMemoryToOthers(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O11")
	c := startCluster(t, 1)
	c.addTopics("shop.a", "bank.a")
	greedy, other := c.addUser(tenant("shop")), c.addUser(tenant("bank"))
	for range 16 {
		c.mustWriteAndRead(greedy, "shop.a")
	}
	const fetch = `{"topic":"shop.a","maxBytes":8388608}`
	var stalled []net.Conn
	for range 14 { // each on its own connection, and more than the budget holds
		stalled = append(
			stalled,
			c.sendRaw(api.FetchServiceFetchProcedure, greedy, "application/json", len(fetch), fetch),
		)
	}
	for range 50 {
		stalled = append(
			stalled,
			c.sendRaw(api.ProduceServiceProduceProcedure, greedy, "application/proto", 8<<20, "x"),
		)
	}
	c.awaitReserved("requests", func(n float64) bool { return n > 280<<20 })
	c.awaitReserved("responses", func(n float64) bool { return n > 0 })
	for range 3 {
		c.mustWriteAndRead(other, "bank.a")
	}
	if n := c.metric("malachi_admission_reserved_bytes", "requests"); n > 288<<20 {
		t.Errorf("one user holds %v bytes, which is more than three quarters of the budget", n)
	}
	_, err := c.as(greedy, 0).DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: "shop.a"})
	check(t, err) // its own small calls pass too
	for _, conn := range stalled {
		check(t, conn.Close())
	}
	c.awaitReserved("", func(n float64) bool { return n == 0 })
}

func TestRatesCountDecodedBytesOfAuthorizedCalls(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.addTopics("shop.a", "bank.a")
	key := c.addUser(tenant("shop"))
	const size = 900 << 10
	value := strings.Repeat("x", size)
	charged := func(name string) float64 { return c.metric("malachi_user_"+name+"_bytes_total", `user="shop"`) }

	testwait.NoError(t, "the write is denied", func() error {
		_, err := c.as(key, 0).Produce(t.Context(), record("bank.a", value))
		if connect.CodeOf(err) != connect.CodePermissionDenied {
			return fmt.Errorf("a write to another tenant's topic: %w", err)
		}
		return nil
	})
	if n := charged("written"); n != 0 {
		t.Errorf("a denied write is charged %v bytes", n)
	}
	check(
		t,
		c.sdk(key).
			Produce(t.Context(), "shop.a", client.Record{Value: []byte("a")}, client.Record{Value: []byte(value)}),
	)
	if n := charged("written"); n < size {
		t.Errorf("a compressed batch of %d bytes is charged %v", size, n)
	}
	if got := c.postFrame(
		"/v1/topics/shop.a/records",
		key,
		[]byte(strings.Repeat(`"line" `, 1000)+"}"),
	); got != "400/" ||
		charged("written") < size+7000 {
		t.Errorf("an invalid body gets the status %s, and the total is %v bytes", got, charged("written"))
	}
	page, err := c.as(key, 0).Fetch(t.Context(), &v1.FetchRequest{Topic: "shop.a", MaxRecords: 1})
	if n := charged("read"); err != nil || len(page.GetRecords()) != 1 || n < size {
		t.Errorf("one record of that batch is charged %v bytes: %v", n, err)
	}
}

func TestMemberInDebtCommitsAndKeepsItsSession(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	u := tenant("shop")
	key := c.addUser(u)
	for range 2 {
		c.mustWriteAndRead(key, "shop.a")
	}
	slow := &v1.User{Name: "slow", Grants: u.GetGrants(), Limits: &v1.UserLimits{ReadBytesPerSecond: 1 << 10}}
	member := c.as(c.addUser(slow), 0)
	req := &v1.PollRequest{Topic: "shop.a", Group: "g"}
	poll := func(ctx context.Context) int {
		res, err := member.Poll(ctx, req)
		check(t, err)
		req.Member, req.Cursor = res.GetMember(), res.GetPage().GetCursor()
		return len(res.GetPage().GetRecords())
	}
	n := 0
	for n == 0 {
		n = poll(t.Context())
	}
	if n != 1 {
		t.Errorf("the page has %d batches of 500 KiB, at 1 KiB a second", n)
	}
	before := c.metric("malachi_user_read_bytes_total", `user="slow"`)
	if n := poll(t.Context()); n != 0 || c.metric("malachi_user_read_bytes_total", `user="slow"`) != before {
		t.Errorf("in debt, it gets %d records, or is charged for none", n)
	}
	g, err := member.DescribeGroup(t.Context(), &v1.DescribeGroupRequest{Topic: "shop.a", Group: "g"})
	if err != nil || g.GetLag() != 1 {
		t.Errorf("the first page is not committed: %v, %v", g, err)
	}
}

func TestTokenCannotUseTheProducerOfItsBackend(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	key := c.addUser(tenant("shop"))
	res, err := c.as(key, 0).
		CreateToken(t.Context(), &v1.CreateTokenRequest{Grants: &v1.Grants{Write: []string{"shop.a"}}})
	check(t, err)
	for i, credential := range []string{res.GetToken(), key, res.GetToken()} {
		if i == 2 { // a retry is recognized in another mode too
			c.setMode(v1.AccessMode_AUDIT)
		}
		req := record("shop.a", "x")
		req.Producer, req.Sequence = "the-backend-of-the-shop", 1
		out, err := c.as(credential, 0).Produce(t.Context(), req)
		check(t, err)
		if out.GetResults()[0].GetDuplicate() != (i == 2) {
			t.Errorf("write %d: %v", i, out)
		}
	}
}
