package admin

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
)

func TestOnlyAllowedBucketsAreAccepted(t *testing.T) {
	list := Buckets{
		"s3://logs/a?region=x", "s3://whole?endpoint=http://127.0.0.1:9000", "dir:/srv/malachi",
		"minio://127.0.0.1:9000/bkt/p?tls=false",
	}
	if err := list.Check(); err != nil {
		t.Fatal(err)
	}
	for url, good := range map[string]bool{
		"s3://logs/a": true, "s3://logs/a/b?region=y&storage_class=STANDARD_IA": true, "s3://logs": false,
		"s3://logs/ab": false, "s3://other/a": false,
		// Would receive requests signed for another endpoint.
		"s3://logs/a?endpoint=http://127.0.0.1:1":                      false,
		"s3://whole/p?endpoint=http://127.0.0.1:9000/&path_style=true": true, "s3://whole": false,
		"dir:/srv/malachi": true, "dir:///srv/malachi/x?read_only=true": true, "dir:/srv/malachi/../other": false,
		"dir:/srv/malachi2": false, "dir:/": false, "dir:srv/malachi": false,
		"minio://127.0.0.1:9000/bkt/p/q?tls=false": true, "minio://127.0.0.1:9000/bkt/p/q": false,
		"minio://127.0.0.1:9001/bkt/p?tls=false": false,
	} {
		if err := list.Allow(url); (err == nil) != good {
			t.Errorf("%s: got %v, want success: %t", url, err, good)
		}
		if err := (Buckets{}).Allow(url); err != nil {
			t.Errorf("%s, without a list: %v", url, err)
		}
	}
	for _, bad := range []string{"dir:here", "ftp://b", "/srv"} {
		if (Buckets{bad}).Check() == nil {
			t.Errorf("%s is taken into the list", bad)
		}
	}
}

// plans is a fake tier service for restores.
type plans struct {
	Restore
	mu     sync.Mutex
	open   map[string]int
	closed int
	hold   chan struct{}
}

func (p *plans) Source(_ context.Context, url string, _ storage.ClusterID) (storage.ClusterID, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.open[url]++
	return storage.ClusterID{1}, nil
}

func (p *plans) Plans(
	ctx context.Context, _ string, _ storage.ClusterID, want restore.Options,
) ([]restore.Restorable, error) {
	for range 2 {
		if err := p.openOther(ctx, want); err != nil {
			return nil, err
		}
	}
	<-p.hold
	return nil, want.Allow("dir:/etc")
}

func (*plans) Users(
	context.Context, string, storage.ClusterID, *access.AdminSecret, bool,
) (restore.RestoredUsers, error) {
	return restore.RestoredUsers{}, nil
}

func (*plans) Summarize(context.Context, string, storage.ClusterID, restore.Options, bool) (restore.Summary, error) {
	return restore.Summary{}, nil
}

func (p *plans) Topic(
	ctx context.Context, _ string, _ storage.ClusterID, _ storage.TopicUID, want restore.Options,
) (restore.Restorable, error) {
	return restore.Restorable{}, errors.Join(p.openOther(ctx, want), want.Allow("dir:/etc"))
}

// openOther opens a bucket that a manifest names.
func (p *plans) openOther(ctx context.Context, want restore.Options) error {
	if err := want.OnOpen(ctx, "dir:/srv/other"); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.open["dir:/srv/other"]++
	return nil
}

func (*plans) IsProtected(context.Context, string, storage.ClusterID) (bool, error) {
	return false, nil
}

func (p *plans) CloseSource(_ context.Context, url string) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.open[url] = 0
	p.closed++
	return nil
}

// This includes failed restores and buckets that only a manifest names. Disallowed buckets are
// never opened.
func TestRestoresCloseTheirSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &plans{open: map[string]int{}, hold: make(chan struct{})}
		s := New(Deps{Restore: p, Buckets: Buckets{"dir:/srv"}})
		var all sync.WaitGroup
		for range 3 {
			all.Go(func() {
				if _, err := s.PlanRestore(t.Context(), &v1.PlanRestoreRequest{From: "dir:/srv/a"}); err == nil {
					t.Error("it did not fail")
				}
			})
		}
		synctest.Wait()
		if p.closed != 0 || p.open["dir:/srv/a?read_only=true"] != 3 || p.open["dir:/srv/other"] != 6 {
			t.Errorf("while it is read: %v, closed %d times", p.open, p.closed)
		}
		close(p.hold)
		all.Wait()
		if p.closed != 2 || len(s.sources.refs) != 0 {
			t.Errorf("closed %d times", p.closed)
		}
		ctx, opened := t.Context(), len(p.open)
		for name, call := range map[string]func() error{
			"plan": func() error { _, err := s.PlanRestore(ctx, &v1.PlanRestoreRequest{From: "dir:/etc"}); return err },
			"policies": func() error {
				_, err := s.RestorePolicies(ctx, &v1.RestorePoliciesRequest{From: "s3://other"})
				return err
			},
			"topic": func() error {
				_, err := s.RestoreTopic(ctx, &v1.RestoreTopicRequest{
					From: "dir:/srv/../etc", Uid: storage.TopicUID{1}.String(),
				})
				return err
			},
			"move": func() error {
				_, err := s.MoveBucket(ctx, &v1.MoveBucketRequest{From: "dir:/srv", To: "dir:/etc"})
				return err
			},
			"create": func() error {
				_, err := s.CreatePolicy(ctx, &v1.CreatePolicyRequest{Name: "p", Settings: far()})
				return err
			},
			"update": func() error {
				_, err := s.UpdatePolicy(ctx, &v1.UpdatePolicyRequest{Name: "p", Settings: far()})
				return err
			},
			"topic that brings another": func() error {
				_, err := s.RestoreTopic(ctx, &v1.RestoreTopicRequest{
					From: "dir:/srv/a", Uid: storage.TopicUID{1}.String(),
				})
				return err
			},
		} {
			var own *rpc.Error
			if err := call(); !errors.As(err, &own) || own.Metadata["config_key"] != "allowed_buckets" {
				t.Errorf("%s: got %v, want an error that names allowed_buckets", name, err)
			}
		}
		if len(p.open) != opened || slices.Max(valuesOf(p.open)) != 0 {
			t.Errorf("opened: %v", p.open)
		}
	})
}

func far() *v1.PolicySettings {
	url := "dir:/etc"
	return &v1.PolicySettings{TieringBucket: &url}
}

func valuesOf(m map[string]int) (out []int) {
	for _, n := range m {
		out = append(out, n)
	}
	return out
}

func TestDirectoryBucketRequiresAbsolutePath(t *testing.T) {
	s, ctx := New(Deps{}), t.Context()
	for name, call := range map[string]func() error{
		"plan": func() error { _, err := s.PlanRestore(ctx, &v1.PlanRestoreRequest{From: "dir:here"}); return err },
		"policies": func() error {
			_, err := s.RestorePolicies(ctx, &v1.RestorePoliciesRequest{From: "dir:here"})
			return err
		},
		"topic": func() error {
			_, err := s.RestoreTopic(ctx, &v1.RestoreTopicRequest{From: "dir:here", Uid: storage.TopicUID{1}.String()})
			return err
		},
		"move": func() error {
			_, err := s.MoveBucket(ctx, &v1.MoveBucketRequest{From: "dir:here", To: "dir:there"})
			return err
		},
	} {
		var own *rpc.Error
		if err := call(); !errors.As(err, &own) || own.Reason != v1.Reason_INVALID_ARGUMENT ||
			!strings.Contains(own.Text, "use an absolute path") {
			t.Errorf("%s: got %v, want INVALID_ARGUMENT and the text %q", name, err, "use an absolute path")
		}
	}
}
