package conformance

import (
	"context"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"path"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
)

// cluster is a set of broker processes that enforce access control.
type cluster struct {
	urls    []string
	brokers []*testcluster.Broker
	kafka   string // the first broker's listener
	key     string // of an admin
	client  *client.Client
}

func startCluster(t *testing.T, size int) *cluster {
	t.Helper()
	return startClusterOf(t, size, testhost.Binary(t))
}

func startClusterOf(t *testing.T, size int, binary string) *cluster {
	t.Helper()
	key := access.NewKey([32]byte{1})
	hash, err := access.HashKey(key)
	check(t, err)
	bucket := "dir:" + t.TempDir()
	c := testcluster.NewProcesses(t, size, binary)
	c.ClientConfig.Credential = client.StaticCredential(key)
	for _, b := range c.Brokers {
		b.Vnodes, b.AdminKeys, b.Bucket = 2, []access.KeyHash{hash}, bucket
	}
	c.Brokers[0].Kafka = testport.Reserve(t, 1)[0]
	c.Start()
	return &cluster{c.URLs(), c.Brokers, c.Brokers[0].Kafka, key, openClient(t, key, c.URLs()...)}
}

// openClient has one lane, so that a write to a single range is one batch.
func openClient(t *testing.T, credential string, servers ...string) *client.Client {
	t.Helper()
	return testcluster.OpenClient(
		t,
		client.Config{Servers: servers, Lanes: 1, Credential: client.StaticCredential(credential)},
	)
}

// startProxy forwards to a broker. After the broker has served a call, lose decides from the name
// of its method whether the connection is cut instead of relaying the response.
func startProxy(t *testing.T, broker string, lose func(method string) bool) string {
	t.Helper()
	target, err := url.Parse(broker)
	check(t, err)
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.ErrorHandler = func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) }
	proxy.ModifyResponse = func(res *http.Response) error {
		if res.Request.Method == http.MethodPost && lose(path.Base(res.Request.URL.Path)) {
			return http.ErrAbortHandler
		}
		return nil
	}
	server := httptest.NewServer(proxy)
	t.Cleanup(func() {
		server.CloseClientConnections()
		server.Close()
	})
	return server.URL
}

// activeRanges returns the IDs of the ranges that accept writes.
func (c *cluster) activeRanges(ctx context.Context, topic string) (ids []string, err error) {
	res, err := c.client.Admin().DescribeTopic(ctx, &v1.DescribeTopicRequest{Name: topic})
	for _, r := range res.GetRanges() {
		if r.GetState() == v1.Range_ACTIVE {
			ids = append(ids, r.GetId())
		}
	}
	return ids, err
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
