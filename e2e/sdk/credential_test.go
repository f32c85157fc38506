package sdk

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func connectAs(t *testing.T, s *clienttest.Server, cfg client.Config) *client.Client {
	t.Helper()
	cfg.Servers = []string{s.URL()}
	c, err := client.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close(t.Context()) })
	return c
}

func collectValues(t *testing.T, records func(func(client.Record, error) bool)) (values []string) {
	t.Helper()
	for r, err := range records {
		if err != nil {
			t.Fatal(err)
		}
		values = append(values, string(r.Value))
	}
	return values
}

// The readers get an expired token on five of their attempts.
func TestOneGrantCoversOneJob(t *testing.T) {
	t.Parallel()
	s, ctx := clienttest.StartEnforcing(t), t.Context()
	admin := s.Client(t, "t")
	as := func(name string, grants *v1.Grants) *client.Client {
		return connectAs(t, s, client.Config{Credential: client.StaticCredential(s.CreateUser(t, name, grants))})
	}
	issue := func(c *client.Client, lifetime time.Duration) string {
		resp, err := c.Access().
			CreateToken(ctx, &v1.CreateTokenRequest{AllGrants: true, Lifetime: durationpb.New(lifetime)})
		if err != nil {
			t.Fatal(err)
		}
		return resp.GetToken()
	}
	expired := issue(admin, time.Second)
	stale := connectAs(t, s, client.Config{Credential: client.StaticCredential(expired), MinBackoff: time.Millisecond})
	var err error
	testwait.Until(t, "the token is refused", func() bool {
		_, err = stale.Access().WhoAmI(ctx, &v1.WhoAmIRequest{})
		return err != nil
	})
	if !errors.Is(client.AsError("whoami", err), client.ErrTokenExpired) {
		t.Fatal(err)
	}
	withTokens := func(c *client.Client) *client.Client {
		valid := issue(c, time.Hour)
		var calls atomic.Int64
		return connectAs(t, s, client.Config{Credential: func(context.Context) (string, error) {
			if n := calls.Add(1); n%2 == 1 && n < 10 { // no more than one call may retry
				return expired, nil
			}
			return valid, nil
		}})
	}

	writer := as("writer", &v1.Grants{Write: []string{"t"}})
	var want []string
	for i := range 5 {
		want = append(want, strconv.Itoa(i))
		if err := writer.Produce(ctx, "t", client.Record{Key: []byte("k"), Value: []byte(want[i])}); err != nil {
			t.Fatal(err)
		}
	}
	reader := withTokens(as("reader", &v1.Grants{Read: []string{"t"}}))
	start, err := reader.Consume("t", client.ConsumeConfig{ExitAtEnd: true, MaxRecords: 1})
	if err != nil {
		t.Fatal(err)
	}
	if got := collectValues(t, start.Records(ctx)); !slices.Equal(got, want) {
		t.Errorf("read %v, want %v", got, want)
	}
	member, err := withTokens(as("member", &v1.Grants{Consume: []string{"t/g"}})).ConsumeGroup("t", "g",
		client.GroupConfig{ExitAtEnd: true, MaxRecords: 1, Session: 10 * time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	if got := collectValues(t, member.Records(ctx)); !slices.Equal(got, want) {
		t.Errorf("consumed %v, want %v", got, want)
	}
	if err := member.Leave(ctx); err != nil {
		t.Error(err)
	}
	status, err := admin.Access().GetAccessStatus(ctx, &v1.GetAccessStatusRequest{})
	if err != nil ||
		slices.ContainsFunc(status.GetDenials(), func(d *v1.Denial) bool { return d.GetMissing() != nil }) {
		t.Errorf("a client made a call outside its grant: %v, %v", status.GetDenials(), err)
	}

	err = withTokens(writer).Produce(ctx, "t", client.Record{})
	if !errors.Is(err, client.ErrPermissionDenied) ||
		!strings.Contains(err.Error(), "Go producer or the CLI an API key") {
		t.Errorf("produce with a token: %v", err)
	}
	err = reader.Produce(ctx, "t", client.Record{})
	if e := client.AsError("produce", err); !errors.Is(err, client.ErrPermissionDenied) || e.OutcomeUnknown ||
		e.Metadata["grant"] != "write t" {
		t.Errorf("produce without the grant: %v", err)
	}
	err = connectAs(t, s, client.Config{}).Produce(ctx, "t", client.Record{})
	if !errors.Is(err, client.ErrUnauthenticated) {
		t.Errorf("produce without a key: %v", err)
	}
}

// The broker refuses before it reads the body, which is larger than the socket buffers.
func TestRateLimitedProducerLosesNothing(t *testing.T) {
	t.Parallel()
	s, ctx := clienttest.StartEnforcing(t), t.Context()
	admin := s.Client(t, "t")
	key := s.CreateUser(t, "writer", &v1.Grants{Write: []string{"t"}})
	users, err := admin.Access().ListUsers(ctx, &v1.ListUsersRequest{Name: "writer"})
	if err != nil {
		t.Fatal(err)
	}
	users.GetUsers()[0].Limits = &v1.UserLimits{WriteBytesPerSecond: 4 << 20}
	if _, err := admin.Access().PutUser(ctx, &v1.PutUserRequest{User: users.GetUsers()[0]}); err != nil {
		t.Fatal(err)
	}
	writer := connectAs(t, s, client.Config{
		Credential: client.StaticCredential(key), Compression: client.CompressionNone, MaxBatchBytes: 6 << 20,
	})
	var records []client.Record
	var want []string
	for i := range 24 {
		want = append(want, strconv.Itoa(i)+strings.Repeat(" ", 500<<10))
		records = append(records, client.Record{Key: []byte("k"), Value: []byte(want[i])})
	}
	if err := writer.Produce(ctx, "t", records...); err != nil {
		t.Fatal(err)
	}
	consumer, err := admin.Consume("t", client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	if got := collectValues(t, consumer.Records(ctx)); !slices.Equal(got, want) {
		t.Errorf("read %d records, which differ from the %d that were produced", len(got), len(want))
	}
}
