package provider

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const shopTopics = `
resource "malachi_topic" "all" {
  for_each            = toset(["orders", "invoices"])
  name                = each.key
  deletion_protection = true
}`

// shopKeys are the API keys of the drill.
type shopKeys struct{ admin, application, revoked string }

// shop is a protected cluster of three broker processes, and the application that uses it.
type shop struct {
	*testing.T
	brokers    *testcluster.Cluster
	bucket     string
	keys       shopKeys
	admin, app *client.Client
}

func hashKey(key string) access.KeyHash {
	hash, _ := access.HashKey(key)
	return hash
}

// startShop starts a new cluster, and points Terraform and the CLI at it.
func startShop(t *testing.T, keys shopKeys) *shop {
	s := &shop{T: t, keys: keys, bucket: t.TempDir()}
	s.brokers = testcluster.NewProcesses(t, 3, testhost.Binary(t))
	for _, b := range s.brokers.Brokers {
		b.Bucket, b.AdminKeys = "dir:"+s.bucket, []access.KeyHash{hashKey(keys.admin)}
	}
	s.brokers.ClientConfig.Credential = client.StaticCredential(keys.admin)
	s.brokers.Start()
	s.admin, s.app = s.brokers.Client(), s.connect(keys.application)
	t.Setenv("MALACHI_SERVER", strings.Join(s.brokers.URLs(), ","))
	t.Setenv("MALACHI_KEY", keys.admin)
	return s
}

func (s *shop) connect(key string) *client.Client {
	return testcluster.OpenClient(s, client.Config{Servers: s.brokers.URLs(), Credential: client.StaticCredential(key)})
}

func (s *shop) must(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

func (s *shop) runCommand(args ...string) (out string, exitCode int) {
	cmd := exec.CommandContext(s.Context(), testhost.Binary(s), args...)
	text, err := cmd.CombinedOutput()
	if _, hasExited := errors.AsType[*exec.ExitError](err); !hasExited {
		s.must(err)
	}
	return string(text), cmd.ProcessState.ExitCode()
}

func (s *shop) flush(args ...string) {
	s.Helper()
	if out, code := s.runCommand(append([]string{"tiering", "flush"}, args...)...); code != 0 {
		s.Fatalf("the flush exits with %d:\n%s", code, out)
	}
}

func (s *shop) addUser(name, key string) {
	all := []string{"orders", "invoices"}
	testcluster.Call(s, s.admin.Access().PutUser, &v1.PutUserRequest{User: &v1.User{
		Name: name, Keys: []*v1.ApiKey{{Hash: hashKey(key).String()}},
		Grants: &v1.Grants{Write: all, Read: all, Consume: []string{"orders/billing"}},
	}})
}

func (s *shop) order(ctx context.Context, value string) error {
	return s.app.Produce(ctx, "orders", client.Record{Key: []byte("ann"), Value: []byte(value)})
}

// bill writes an invoice for each order, in transactions.
func (s *shop) bill(ctx context.Context, exitAtEnd bool) error {
	m, err := s.app.ConsumeGroup(
		"orders",
		"billing",
		client.GroupConfig{ExitAtEnd: exitAtEnd, OnGap: func(client.Gap) {}},
	)
	if err != nil {
		return err
	}
	return m.Process(ctx, func(_ context.Context, records []client.Record, out *client.Output) error {
		for _, r := range records {
			out.Add("invoices", client.Record{Key: r.Key, Value: r.Value})
		}
		return nil
	})
}

// startLoad orders and bills until stop is called. Errors end it, because the cluster will be lost.
func (s *shop) startLoad() (stop func()) {
	ctx, cancel := context.WithCancel(s.Context())
	var running sync.WaitGroup
	running.Go(func() {
		for i := 0; s.order(ctx, fmt.Sprint("order-", i)) == nil; {
			i++
		}
	})
	running.Go(func() { _ = s.bill(ctx, false) })
	return func() {
		cancel()
		running.Wait()
	}
}

// read returns the values of a topic up to its present end, and the cursor there.
func (s *shop) read(topic string, from client.Start) (values []string, cursor string) {
	s.Helper()
	c, err := s.app.Consume(topic, client.ConsumeConfig{From: from, Until: client.Latest(), OnGap: func(client.Gap) {}})
	s.must(err)
	for r, err := range c.Records(s.Context()) {
		s.must(err)
		values = append(values, string(r.Value))
	}
	return values, c.Cursor()
}

// awaitInvoices waits until the load has billed more orders.
func (s *shop) awaitInvoices() {
	before, _ := s.read("invoices", client.Earliest())
	testwait.Until(s, "more orders are billed", func() bool {
		now, _ := s.read("invoices", client.Earliest())
		return len(now) >= len(before)+20
	})
}

// followFeed reads the feed of a key, as an EventSource does, until an event has a value. It
// returns the data of all events, and the ID of the last one.
func (s *shop) followFeed(lastID, until string) (data, id string) {
	s.Helper()
	url := s.brokers.Brokers[0].URL() + "/v1/topics/orders/events?key=ann"
	req, err := http.NewRequestWithContext(s.Context(), http.MethodGet, url, nil)
	s.must(err)
	req.Header.Set("Authorization", "Bearer "+s.keys.application)
	if lastID != "" {
		req.Header.Set("Last-Event-ID", lastID)
	}
	res, err := http.DefaultClient.Do(req)
	s.must(err)
	defer res.Body.Close()
	lines := bufio.NewScanner(res.Body)
	lines.Buffer(nil, 16<<20)
	for lines.Scan() {
		field, value, _ := strings.Cut(lines.Text(), ":")
		switch {
		case field == "id":
			id = strings.TrimSpace(value)
		case field == "data":
			data += value
		case lines.Text() == "" && strings.Contains(data, `"`+until+`"`):
			return data, id
		}
	}
	s.Fatalf("the feed has ended with the status %d and %v, before %q", res.StatusCode, lines.Err(), until)
	return "", ""
}

func (s *shop) destroyDisks() {
	for _, b := range s.brokers.Brokers {
		b.Kill()
	}
	for _, b := range s.brokers.Brokers {
		s.must(os.RemoveAll(b.Data))
	}
}

func TestBucketAndAdminKeyAreTheWholeCluster(t *testing.T) {
	inv.Covers(t, "INV-A4", "INV-B2")
	if testing.Short() {
		t.Skip("it takes seconds")
	}
	w := newWorkspace(t, "")
	if err := os.Unsetenv("MALACHI_TLS_CA"); err != nil { // a broker refuses the empty value
		t.Fatal(err)
	}
	keys := shopKeys{access.NewKey([32]byte{1}), access.NewKey([32]byte{2}), access.NewKey([32]byte{3})}
	old := startShop(t, keys)
	w.apply(shopTopics)
	old.addUser("shop", keys.application)
	old.addUser("former", keys.revoked)
	old.must(old.order(t.Context(), "first"))
	old.must(old.bill(t.Context(), true))
	old.flush()
	_, cursor := old.read("orders", client.Earliest())
	_, eventID := old.followFeed("", "first")
	testcluster.Call(t, old.admin.Access().DeleteUser, &v1.DeleteUserRequest{Name: "former"})

	stop := old.startLoad()
	defer stop() // only at the end, because the member keeps trying to leave the lost cluster
	old.awaitInvoices()
	old.flush()
	old.awaitInvoices()
	old.flush("orders") // the bucket now has positions whose invoices will be lost
	old.destroyDisks()

	s := startShop(t, keys)
	w.wants(w.apply(shopTopics), "2 added")
	out, code := s.runCommand("restore", "--from", "dir:"+old.bucket, "--yes")
	const exitPartly = 7 // only for the transactions that were lost
	if code != 0 && (code != exitPartly || !strings.Contains(out, "transactions")) {
		t.Fatalf("the restore exits with %d:\n%s", code, out)
	}
	w.wants(out, "2 topics restored", "restored 1 user", "Consumer groups resume as of")
	w.plan(nothing)
	testwait.Until(t, "the status shows no adoption", func() bool {
		status, code := s.runCommand("tiering", "status")
		return code == 0 && !strings.Contains(status, "adopt")
	})
	s.must(os.RemoveAll(old.bucket))

	s.must(s.order(t.Context(), "last"))
	s.must(s.bill(t.Context(), true))
	orders, _ := s.read("orders", client.Earliest())
	invoices, _ := s.read("invoices", client.Earliest())
	for _, order := range orders {
		if !slices.Contains(invoices, order) {
			t.Fatalf("%s has no invoice: got %d invoices for %d orders", order, len(invoices), len(orders))
		}
	}
	if got, _ := s.read("orders", client.Cursor(cursor)); len(got) < 40 || !slices.Equal(got, orders[1:]) {
		t.Errorf("the saved cursor is followed by %q, want %q", got, orders[1:])
	}
	if events, _ := s.followFeed(eventID, "last"); strings.Count(events, `"order-`) != len(orders)-2 ||
		strings.Contains(events, `"first"`) {
		t.Errorf("the feed continues with %s, want the %d later orders", events, len(orders)-1)
	}
	_, err := s.connect(keys.revoked).Routes(t.Context(), "orders")
	if !errors.Is(err, client.ErrUnauthenticated) {
		t.Errorf("the revoked key gets %v, want %v", err, client.ErrUnauthenticated)
	}
}
