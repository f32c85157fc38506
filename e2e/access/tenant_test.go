package access

import (
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func tenant(prefix string) *v1.User {
	all := []string{prefix + ".*"}
	return &v1.User{Name: prefix, Grants: &v1.Grants{
		Write: all, Read: all, Manage: all, Consume: []string{prefix + ".*/*"}, Policy: []string{"week"},
	}}
}

func TestTenantCannotReachAnotherTenant(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O4")
	c, ctx := startCluster(t, 1), t.Context()
	c.addTopics("bank.a", "shop.a", "shop.b", "zoo.a")
	shop, bank := c.as(c.addUser(tenant("shop")), 0), c.as(c.addUser(tenant("bank")), 0)
	for _, name := range []string{"week", "vault"} {
		asAdmin(c, caller.CreatePolicy, &v1.CreatePolicyRequest{Name: name})
	}
	asAdmin(c, caller.Produce, record("bank.a", "balance"))
	start, err := bank.GetCursor(ctx, &v1.GetCursorRequest{Topic: "bank.a"})
	check(t, err)
	page, err := bank.Poll(ctx, &v1.PollRequest{Topic: "bank.a", Group: "g"})
	check(t, err)
	check(t, failure(shop.Poll(ctx, &v1.PollRequest{Topic: "shop.a", Group: "g"})))

	// The tenant has obtained the other's cursors and member ID, and presents them for its own
	// topic.
	cursor, member := start.GetCursor(), page.GetMember()
	for name, err := range map[string]error{
		"fetch":  failure(shop.Fetch(ctx, &v1.FetchRequest{Topic: "shop.a", Cursor: cursor})),
		"end":    failure(shop.Fetch(ctx, &v1.FetchRequest{Topic: "shop.a", End: cursor})),
		"cursor": failure(shop.GetCursor(ctx, &v1.GetCursorRequest{Topic: "shop.a", Cursor: cursor})),
		"poll": failure(shop.Poll(ctx, &v1.PollRequest{
			Topic: "shop.a", Group: "g", Member: member, Cursor: page.GetPage().GetCursor(),
		})),
		"commit": failure(shop.Commit(ctx, &v1.CommitRequest{
			Topic: "shop.a", Group: "g", Member: member, Cursor: page.GetPage().GetCursor(),
		})),
		"reset": failure(shop.ResetGroup(ctx, &v1.ResetGroupRequest{
			Topic: "shop.a", Group: "new", To: &v1.ResetGroupRequest_Cursor{Cursor: cursor},
		})),
		"no topic": failure(shop.Fetch(ctx, &v1.FetchRequest{Cursor: cursor})),
		"path":     failure(shop.Fetch(ctx, &v1.FetchRequest{Topic: "shop./../bank.a"})),
	} {
		if err == nil || (strings.Contains(err.Error(), "bank") && name != "path") {
			t.Errorf("%s: got %v, want an error that does not reveal the topic", name, err)
		}
	}
	_, _ = shop.Leave(ctx, &v1.LeaveRequest{Topic: "shop.a", Group: "g", Member: member})
	uid := asAdmin(c, caller.DescribeTopic, &v1.DescribeTopicRequest{Name: "bank.a"}).GetTopic().GetUid()
	_, _ = shop.TrimTopic(ctx, &v1.TrimTopicRequest{Topic: "shop.none", Uid: uid, All: true})
	_, _ = shop.DeleteTopic(ctx, &v1.DeleteTopicRequest{Name: "shop.none", Uid: uid})
	check(t, failure(bank.Heartbeat(ctx, &v1.HeartbeatRequest{Topic: "bank.a", Group: "g", Member: member})))
	if got, err := bank.Fetch(ctx, &v1.FetchRequest{Topic: "bank.a"}); err != nil || len(got.GetRecords()) != 1 {
		t.Errorf("the other tenant's topic has changed: %v, %v", got, err)
	}

	check(t, failure(shop.CreateTopic(ctx, &v1.CreateTopicRequest{Name: "shop.c", Policy: "week"})))
	many, err := malachiv1connect.NewBundleServiceClient(shop.Client).ProduceMany(ctx, &v1.ProduceManyRequest{
		Topics: []string{"shop.a", "bank.a"}, Batches: make([][]byte, 2),
	})
	check(t, err)
	defer func() { _ = many.Close() }()
	for grant, err := range map[string]error{
		"write bank.a":  failure(many.Receive()),
		"policy vault":  failure(shop.CreateTopic(ctx, &v1.CreateTopicRequest{Name: "shop.d", Policy: "vault"})),
		"policy none":   failure(shop.UpdateTopic(ctx, &v1.UpdateTopicRequest{Name: "shop.a", Policy: new("none")})),
		"cluster view":  failure(shop.PreviewPolicy(ctx, &v1.PreviewPolicyRequest{Name: "week"})),
		"cluster admin": failure(shop.RestoreTopic(ctx, &v1.RestoreTopicRequest{Uid: uid, As: "shop.copy"})),
		"read bank.a":   failure(shop.GetTopicStats(ctx, &v1.GetTopicStatsRequest{Topics: []string{"shop.a", "bank.a"}})),
		"read *":        failure(shop.CreateToken(ctx, &v1.CreateTokenRequest{Grants: &v1.Grants{Read: []string{"*"}}})),
	} {
		wantCode(t, err, connect.CodePermissionDenied)
		if !strings.Contains(err.Error(), "`"+grant+"`") {
			t.Errorf("%v does not name %s", err, grant)
		}
	}
	reader := c.as(c.addUser(&v1.User{Name: "reader", Grants: &v1.Grants{Consume: []string{"b*/mine"}}}), 0)
	for want, who := range []caller{reader, shop} {
		list, err := who.ListGroups(ctx, &v1.ListGroupsRequest{Page: &v1.PageRequest{PageSize: 1}})
		if err != nil || len(list.GetGroups()) != want || strings.Contains(list.String(), "bank") ||
			list.GetNextPageToken() != "" {
			t.Errorf("groups of all topics: %v, %v", list, err)
		}
	}
	if routes, err := reader.GetRoutes(ctx, &v1.GetRoutesRequest{}); err == nil ||
		connect.CodeOf(err) == connect.CodePermissionDenied {
		t.Errorf("a probe without a topic: %v, %v", routes, err)
	}
	existing := failure(shop.Fetch(ctx, &v1.FetchRequest{Topic: "bank.a"})).Error()
	if missing := failure(shop.Fetch(ctx, &v1.FetchRequest{Topic: "bank.b"})).Error(); existing !=
		strings.ReplaceAll(missing, "bank.b", "bank.a") {
		t.Errorf("the errors reveal which topic exists: %q, %q", existing, missing)
	}

	var names []string
	for request := (&v1.ListTopicsRequest{Page: &v1.PageRequest{PageSize: 1}}); ; {
		list, err := shop.ListTopics(ctx, request)
		if err != nil || len(list.GetTopics()) != 1 {
			t.Fatalf("a page has %v: %v", list, err)
		}
		names = append(names, list.GetTopics()[0].GetName())
		request.Page.PageToken = list.GetNextPageToken()
		if list.GetNextPageToken() == "" {
			break
		}
		after, _ := base64.RawURLEncoding.DecodeString(list.GetNextPageToken())
		if !strings.Contains(string(after), "shop") {
			t.Errorf("a page token has %q", after)
		}
	}
	if !slices.Equal(names, []string{"shop.a", "shop.b", "shop.c"}) {
		t.Errorf("the tenant sees %v", names)
	}
}

func TestTokensAreNarrowAndShortLived(t *testing.T) {
	t.Parallel()
	c, ctx := startCluster(t, 1), t.Context()
	c.addTopics("shop.a", "shop.b")
	shop := c.as(c.addUser(tenant("shop")), 0)
	create := func(lifetime time.Duration) string {
		out, err := shop.CreateToken(ctx, &v1.CreateTokenRequest{
			Grants: &v1.Grants{Write: []string{"shop.a"}}, Subject: "ann", Lifetime: durationpb.New(lifetime),
		})
		check(t, err)
		return out.GetToken()
	}
	brief, token := create(time.Second), create(time.Hour)
	page := c.as(token, 0)
	check(t, failure(page.Produce(ctx, record("shop.a", "x"))))
	wantCode(t, failure(page.Produce(ctx, record("shop.b", "x"))), connect.CodePermissionDenied)
	if err := c.sdk(token).Produce(ctx, "shop.a", client.Record{}); !errors.Is(err, client.ErrPermissionDenied) {
		t.Errorf("a token sends batches: %v", err)
	}
	if me, err := page.WhoAmI(ctx, &v1.WhoAmIRequest{}); err != nil || me.GetSubject() != "ann" ||
		me.GetGrants().String() != (&v1.Grants{Write: []string{"shop.a"}}).String() {
		t.Errorf("got %v: %v, want the subject ann, who may only write shop.a", me, err)
	}
	for _, request := range []*v1.CreateTokenRequest{{}, {AllGrants: true, Lifetime: durationpb.New(13 * time.Hour)}} {
		wantCode(t, failure(shop.CreateToken(ctx, request)), connect.CodeInvalidArgument)
	}
	testwait.NoError(t, "the token expires", func() error {
		if _, err := c.as(brief, 0).
			WhoAmI(ctx, &v1.WhoAmIRequest{}); !strings.Contains(
			fmt.Sprint(err),
			"has expired",
		) {
			return fmt.Errorf("the token still works: %w", err)
		}
		return nil
	})

	c.Brokers[0].Stop()
	c.Brokers[0].Start()
	testwait.NoError(t, "a write succeeds", func() error {
		return failure(page.Produce(ctx, record("shop.a", "after a restart")))
	})
	asAdmin(c, caller.SetAccess, &v1.SetAccessRequest{RevokeTokens: true})
	wantCode(t, failure(page.Produce(ctx, record("shop.a", "x"))), connect.CodeUnauthenticated)
	check(t, failure(c.as(create(time.Hour), 0).Produce(ctx, record("shop.a", "x"))))
}

func TestUserChangesAreCompareAndSet(t *testing.T) {
	t.Parallel()
	c, ctx := startCluster(t, 1), t.Context()
	admin := c.as(c.adminKey, 0)
	put := func(u *v1.User, expect uint64) (uint64, error) {
		out, err := admin.PutUser(ctx, &v1.PutUserRequest{User: u, ExpectVersion: &expect})
		return out.GetUser().GetVersion(), err
	}
	first, err := put(tenant("shop"), 0)
	check(t, err)
	if again, err := put(tenant("shop"), 0); err != nil || again != first {
		t.Fatalf("a retry gives version %d, not %d: %v", again, first, err)
	}
	wantCode(t, failure(put(&v1.User{Name: "shop"}, 0)), connect.CodeAlreadyExists)
	check(t, failure(put(&v1.User{Name: "shop"}, first)))
	wantCode(t, failure(put(tenant("shop"), first)), connect.CodeFailedPrecondition)
	wantCode(t, failure(admin.DeleteUser(ctx, &v1.DeleteUserRequest{Name: "shop", ExpectVersion: &first})),
		connect.CodeFailedPrecondition)
	check(t, failure(admin.DeleteUser(ctx, &v1.DeleteUserRequest{Name: "shop"})))
	wantCode(t, failure(put(tenant("shop"), first)), connect.CodeNotFound)

	created := make(chan error)
	for i := range 20 {
		go func() { created <- failure(put(tenant(fmt.Sprint("u", i)), 0)) }()
	}
	for range 20 {
		check(t, <-created)
	}
	listed := 0
	for request := (&v1.ListUsersRequest{Page: &v1.PageRequest{PageSize: 7}}); listed == 0 || request.Page.PageToken != ""; {
		out := asAdmin(c, caller.ListUsers, request)
		listed, request.Page.PageToken = listed+len(out.GetUsers()), out.GetNextPageToken()
	}
	if listed != 20 {
		t.Errorf("%d of 20 users are listed", listed)
	}
}

// The credentials are used correctly, and pasted into every wrong place.
func TestSecretsAppearNowhere(t *testing.T) {
	inv.Covers(t, "INV-O3")
	exported := &process.Log{}
	collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		_, _ = exported.Write(append(body, r.URL.Path...))
	}))
	t.Cleanup(collector.Close)
	t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.URL)
	t.Setenv("OTEL_TRACES_SAMPLER", "always_on")
	t.Setenv("OTEL_METRIC_EXPORT_INTERVAL", "200")
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
	t.Setenv("OTEL_BLRP_SCHEDULE_DELAY", "10")
	c, ctx := startCluster(t, 1), t.Context()
	c.Brokers[0].LogLevel.Set(slog.LevelDebug)
	c.addTopics("shop.a")
	const payload = "the payload of a record"
	key := c.addUser(tenant("shop"))
	token := asAdmin(c, caller.CreateToken, &v1.CreateTokenRequest{AllGrants: true}).GetToken()
	unknown, _ := newKey(t)
	secrets := []string{c.adminKey, key, token, unknown}
	var shown strings.Builder
	for _, secret := range secrets {
		own, admin := c.as(secret, 0), c.as(c.adminKey, 0)
		_, _ = own.Produce(ctx, record("shop.a", payload))
		_, _ = own.Fetch(ctx, &v1.FetchRequest{Topic: "shop.a"})
		fmt.Fprint(
			&shown,
			failure(own.Produce(ctx, record("bank.a", payload))),
			failure(own.Produce(ctx, record(secret, payload))),
			failure(own.Fetch(ctx, &v1.FetchRequest{Topic: "shop.a", Cursor: secret})),
			failure(c.as(secret+"x", 0).WhoAmI(ctx, &v1.WhoAmIRequest{})),
			failure(admin.CreateToken(ctx, &v1.CreateTokenRequest{AllGrants: true, Subject: secret})),
			failure(admin.DeleteUser(ctx, &v1.DeleteUserRequest{Name: secret})),
			failure(admin.PutUser(ctx, &v1.PutUserRequest{User: &v1.User{Name: secret}})),
			failure(
				admin.PutUser(ctx, &v1.PutUserRequest{User: &v1.User{Name: "u", Keys: []*v1.ApiKey{{Hash: secret}}}}),
			),
		)
	}
	fmt.Fprint(&shown, asAdmin(c, caller.GetAccessStatus, &v1.GetAccessStatusRequest{}),
		asAdmin(c, caller.ListUsers, &v1.ListUsersRequest{}))
	for _, path := range []string{"/", "/metrics", "/debug/pprof/goroutine?debug=2", "/debug/pprof/cmdline"} {
		status, body := c.get(c.Brokers[0].OpsURL()+path, c.adminKey)
		shown.WriteString(body)
		if status != http.StatusOK {
			t.Errorf("%s: got %d, want status OK", path, status)
		}
	}
	testwait.NoError(t, "telemetry is exported", func() error { // the last call has reached each signal
		_, _ = c.as(key, 0).Produce(ctx, record("shop.a", payload))
		for _, want := range []string{"/v1/traces", "/v1/metrics", "/v1/logs", "GetAccessStatus", "access denied"} {
			if !strings.Contains(exported.String(), want) {
				return fmt.Errorf("the collector did not get %q", want)
			}
		}
		return nil
	})
	c.Brokers[0].Stop()
	for place, text := range map[string]string{"responses": shown.String(), "log": c.Brokers[0].Log.String(), "OTLP": exported.String()} {
		for i, secret := range append(secrets, payload) {
			if strings.Contains(text, secret[len(secret)-20:]) {
				t.Errorf("secret %d is in the %s", i, place)
			}
		}
	}
}

func TestConsumerListsOnlyItsOwnGroups(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	for _, group := range []string{"a", "mine-1", "mine-2", "z"} {
		asAdmin(c, caller.Poll, &v1.PollRequest{Topic: "shop.a", Group: group})
	}
	consumer := c.as(c.addUser(&v1.User{Name: "c", Grants: &v1.Grants{Consume: []string{"shop.a/mine-*"}}}), 0)
	for _, topic := range []string{"shop.a", ""} {
		req := &v1.ListGroupsRequest{Topic: topic, Page: &v1.PageRequest{PageSize: 1}}
		for i, want := range []string{"mine-1", "mine-2"} {
			list, err := consumer.ListGroups(t.Context(), req)
			check(t, err)
			req.Page.PageToken = list.GetNextPageToken()
			if groups := list.GetGroups(); len(groups) != 1 || groups[0].GetName() != want ||
				(list.GetNextPageToken() == "") != (i == 1) {
				t.Errorf("topic %q, page %d: %v", topic, i, list)
			}
		}
	}
}
