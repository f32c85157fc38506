package access

import (
	"log/slog"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/api/rpc/eventtest"
)

// eventSource reconnects as a browser does. It fails the test where a browser would give up.
type eventSource struct {
	c           *cluster
	url, lastID string
	in          *eventtest.Reader // nil between connections
}

func (s *eventSource) connect() error {
	t := s.c.t
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, s.url, nil)
	check(t, err)
	req.Header.Set(rpc.LastEventIDHeader, s.lastID)
	res, err := s.c.http.RoundTrip(req)
	if err != nil {
		return err
	}
	t.Cleanup(func() { _ = res.Body.Close() })
	if res.StatusCode != http.StatusOK || res.Header.Get("Content-Type") != "text/event-stream; charset=utf-8" {
		t.Fatalf("status %d, %v", res.StatusCode, res.Header)
	}
	s.in = eventtest.NewReader(res.Body)
	return nil
}

// await returns the next event with one of the names.
func (s *eventSource) await(names ...string) eventtest.Event {
	for {
		if s.in == nil {
			testwait.NoError(s.c.t, "the broker accepts a connection", s.connect)
		}
		e, ok := s.in.Next()
		if !ok {
			s.in = nil
			continue
		}
		s.lastID = e.ID
		if slices.Contains(names, e.Name) {
			return e
		}
	}
}

// wantNumbers checks that the next records have the values from to until-1.
func (s *eventSource) wantNumbers(from, until int) {
	for from < until {
		page := new(v1.FetchResponse)
		check(s.c.t, protojson.Unmarshal([]byte(s.await("").Data), page))
		for _, r := range page.GetRecords() {
			if r.GetValue().GetText() != strconv.Itoa(from) {
				s.c.t.Fatalf("got %v, want %d", r, from)
			}
			from++
		}
	}
}

// addFeedUser returns the key of a new user, and its token for the key ann.
func (c *cluster) addFeedUser() (key, token string) {
	c.addTopics("shop.a")
	topics := []string{"shop.a"}
	key = c.addUser(&v1.User{Name: "web", Grants: &v1.Grants{Read: topics}})
	return key, testcluster.Call(c.t, c.as(key, 0).CreateToken, &v1.CreateTokenRequest{
		ReadKeys: &v1.ReadKeys{Topics: topics, Keys: &v1.ReadKeys_Key{Key: textPayload("ann")}},
	}).GetToken()
}

func TestEventSourceSurvivesARestartButNotARevocation(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-E1", "INV-E5")
	c := startCluster(t, 1)
	b, writer := c.Brokers[0], c.sdk(c.adminKey)
	_, token := c.addFeedUser()
	write := func(from, until int) {
		var records []client.Record
		for i := from; i < until; i++ {
			records = append(records,
				client.Record{Key: []byte("ann"), Value: []byte(strconv.Itoa(i))}, client.Record{Key: []byte("bob")})
		}
		check(t, writer.Produce(t.Context(), "shop.a", records...))
	}
	write(0, 60)
	page := &eventSource{c: c, url: b.URL() + "/v1/topics/shop.a/events?key=ann&last=50&token=" + token}
	page.wantNumbers(10, 60)
	write(60, 62)
	page.wantNumbers(60, 62)
	b.Stop()
	b.Start()
	write(62, 120)
	page.wantNumbers(62, 120)

	asAdmin(c, caller.PutUser, &v1.PutUserRequest{User: &v1.User{Name: "web"}})
	// A broker that is too slow to confirm the denial interrupts the stream instead.
	if e := page.await("failure", "interrupted"); !strings.Contains(e.Data, "revoked") {
		t.Errorf("the stream ended with %+v", e)
	}
}

func TestStartingBrokerKeepsAnEventSourceRetrying(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-E5")
	c := newCluster(t, testcluster.New(t, 3))
	c.Brokers[0].Launch() // it waits for the other founders
	page := &eventSource{c: c, url: c.Brokers[0].URL() + "/v1/topics/t/events?key=ann", lastID: "kept"}
	if e := page.await("", "failure", "interrupted"); e.Name != "interrupted" || e.ID != "kept" {
		t.Errorf("got %+v", e)
	}
}

func TestURLTokenIsNeverLogged(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-E5", "INV-K5")
	c := startCluster(t, 1)
	b := c.Brokers[0]
	key, token := c.addFeedUser()
	b.LogLevel.Set(slog.LevelDebug)
	(&eventSource{c: c, url: b.URL() + "/v1/topics/shop.a/events?key=ann&token=" + token}).await("")
	var shown []string
	for path, want := range map[string]int{
		"shop.a/events?key=bob&token=" + token:                    http.StatusForbidden,
		"shop.a/events?key_prefix=ann&last=1&token=" + token:      http.StatusForbidden,
		"bank.a/events?key=ann&token=" + token:                    http.StatusForbidden,
		"shop.a/events?key=ann&token=" + key:                      http.StatusForbidden,
		"shop.a/events?key=ann&token=" + token + "x":              http.StatusUnauthorized,
		"shop.a/events?key=ann?token=" + token:                    http.StatusUnauthorized,
		"shop.a/keys/ann?token=" + token:                          http.StatusUnauthorized,
		"shop.a/events?key=%&token=" + token:                      http.StatusBadRequest,
		"shop.a/events?key=ann&last=" + token + "&token=" + token: http.StatusBadRequest,
	} {
		testwait.Until(t, "the broker has confirmed its refusal", func() bool {
			status, body := c.get(b.URL()+"/v1/topics/"+path, "")
			shown = append(shown, body)
			isFinal := !strings.Contains(body, "UNAVAILABLE")
			if isFinal && status != want {
				t.Errorf("%.45s: status %d, %s", path, status, body)
			}
			return isFinal
		})
	}
	_, metrics := c.get(b.OpsURL()+"/metrics", c.adminKey)
	b.Stop()
	if !strings.Contains(b.Log.String(), "/events") {
		t.Error("the log does not mention the route")
	}
	for line := range strings.Lines(strings.Join(append(shown, metrics, b.Log.String()), "\n")) {
		if strings.Contains(line, token[len(token)-20:]) || strings.Contains(line, key[len(key)-20:]) {
			t.Errorf("a credential is in %s", line)
		}
	}
}
