package client

import (
	"context"
	"errors"
	"iter"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
)

func isTooOld(err error) bool {
	return errors.Is(err, ErrConflict) && strings.Contains(err.Error(), "too old")
}

func firstError(records iter.Seq2[Record, error]) error {
	for _, err := range records {
		return err
	}
	return nil
}

func TestOldClusterIsRefusedUntilItIsUpgraded(t *testing.T) {
	for _, level := range []uint32{0, floorLevel - 1} {
		f, ctx := newFake(0), t.Context()
		f.level = level
		c := open(t, f.serve(t), nil)
		tombstone := Record{Key: []byte("k"), Tombstone: true}
		consumer, _ := c.Consume("t", ConsumeConfig{ExitAtEnd: true, Filter: Filter{Key: tombstone.Key}})
		member, _ := c.ConsumeGroup("t", "g", GroupConfig{ExitAtEnd: true})
		results := map[string]error{
			"Produce":      c.Produce(ctx, "t", tombstone),
			"Transact":     c.Transact(ctx, Write{Topic: "t", Records: []Record{tombstone}}),
			"Consume":      firstError(consumer.Records(ctx)),
			"ConsumeGroup": firstError(member.Records(ctx)),
			"Search":       firstError(c.Search(ctx, "t", SearchConfig{})),
			"History":      firstError(c.History(ctx, "t", tombstone.Key, HistoryConfig{})),
		}
		_, results["ProduceIf"] = c.ProduceIf(ctx, "t", IfAbsent(), tombstone)
		_, results["FindTimestamp"] = c.FindTimestamp(ctx, "t", time.Now())
		_, results["ResetGroup"] = c.ResetGroup(ctx, "t", "g", GroupReset{To: Latest()})
		for call, err := range results {
			if !isTooOld(err) {
				t.Errorf("%s at level %d: got %v, want that the cluster is too old", call, level, err)
			}
		}
		if sent := f.sent(); len(sent) > 0 {
			t.Errorf("level %d: the broker got the batches %v", level, sent)
		}
		f.set(func() { f.level = floorLevel })
		if err := c.Produce(ctx, "t", tombstone); err != nil {
			t.Errorf("after the upgrade from level %d: %v", level, err)
		}
	}
}

// levelServer reports a level as the brokers of different versions do, and lists its calls.
type levelServer struct {
	malachiv1connect.UnimplementedAccessServiceHandler
	malachiv1connect.UnimplementedAdminServiceHandler
	malachiv1connect.UnimplementedProduceServiceHandler

	level       uint32
	tellsAnyone bool
	permissions *malachiv1.Permissions
	calls       []string
}

func (s *levelServer) WhoAmI(context.Context, *malachiv1.WhoAmIRequest) (*malachiv1.WhoAmIResponse, error) {
	s.calls = append(s.calls, "WhoAmI")
	if s.tellsAnyone {
		return &malachiv1.WhoAmIResponse{Level: s.level}, nil
	}
	return &malachiv1.WhoAmIResponse{Permissions: s.permissions}, nil
}

func (s *levelServer) GetClusterStatus(
	context.Context, *malachiv1.GetClusterStatusRequest,
) (*malachiv1.GetClusterStatusResponse, error) {
	s.calls = append(s.calls, "status")
	return &malachiv1.GetClusterStatusResponse{Level: int32(s.level)}, nil
}

func (s *levelServer) GetRoutes(
	_ context.Context, r *malachiv1.GetRoutesRequest,
) (*malachiv1.GetRoutesResponse, error) {
	s.calls = append(s.calls, "routes")
	if r.GetTopic() != "t" {
		return nil, detailed(connect.CodeNotFound, malachiv1.Reason_TOPIC_NOT_FOUND)
	}
	return &malachiv1.GetRoutesResponse{Level: s.level}, nil
}

func TestCheckLevelMakesOnlyTheCallsThatItNeedsAndMayMake(t *testing.T) {
	view := []malachiv1.Permissions_Action{malachiv1.Permissions_VIEW_CLUSTER}
	viewer, tenant := &malachiv1.Permissions{Allowed: view}, &malachiv1.Permissions{}
	audited := &malachiv1.Permissions{Allowed: view, Audited: view}
	const old = floorLevel - 1
	for name, c := range map[string]struct {
		server levelServer
		topic  string
		isOld  bool
		calls  string // of two checks
	}{
		"a current broker":   {levelServer{level: floorLevel, tellsAnyone: true}, "t", false, "WhoAmI"},
		"a viewer":           {levelServer{level: floorLevel, permissions: viewer}, "", false, "WhoAmI status"},
		"a viewer, too old":  {levelServer{level: old, permissions: viewer}, "", true, "WhoAmI status WhoAmI status"},
		"no permissions":     {levelServer{level: old}, "", true, "WhoAmI status WhoAmI status"},
		"a tenant":           {levelServer{level: floorLevel, permissions: tenant}, "t", false, "WhoAmI routes"},
		"a tenant, too old":  {levelServer{level: old, permissions: tenant}, "t", true, "WhoAmI routes routes"},
		"no topic":           {levelServer{level: old, permissions: tenant}, "", false, "WhoAmI"},
		"a missing topic":    {levelServer{level: old, permissions: tenant}, "u", false, "WhoAmI routes routes"},
		"the mode for audit": {levelServer{level: floorLevel, permissions: audited}, "t", false, "WhoAmI routes"},
	} {
		g, s := &fakeGroup{fake: newFake(0)}, connect.NewServer()
		malachiv1connect.RegisterAccessServiceHandler(s, &c.server)
		malachiv1connect.RegisterAdminServiceHandler(s, &c.server)
		malachiv1connect.RegisterProduceServiceHandler(s, &c.server)
		connecthttp.Mount(&g.mux, s, connecthttp.WithCodecs(codec.New()))
		client := open(t, "http://fake", func(cfg *Config) { cfg.HTTPClient = &http.Client{Transport: g} })
		for range 2 {
			if err := client.CheckLevel(t.Context(), c.topic); isTooOld(err) != c.isOld || (err != nil && !c.isOld) {
				t.Errorf("%s: got %v, want too old: %v", name, err, c.isOld)
			}
		}
		if want := strings.Fields(c.calls); !slices.Equal(c.server.calls, want) {
			t.Errorf("%s: got the calls %v, want %v", name, c.server.calls, want)
		}
	}
}
