package controlplane

import (
	"context"
	"errors"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestNameIsReusedOnlyAfterFencing(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-P11")
	n := newNode(t)
	var fenced []storage.TopicUID
	fenceErr := storage.ErrUnavailable
	n.deps.FenceTopic = func(_ context.Context, topic *metadata.Topic) error {
		fenced = append(fenced, topic.UID)
		return fenceErr
	}
	c := n.start()
	old := n.create(c, "orders")
	if err := c.DeleteTopic(t.Context(), TopicDelete{Name: "orders"}); err != nil {
		t.Fatal(err)
	}
	n.create(c, "other")
	if _, err := c.CreateTopic(t.Context(), NewTopic{Name: "orders"}); !errors.Is(err, storage.ErrUnavailable) {
		t.Fatalf("create while the replicas do not respond: %v", err)
	}
	if _, err := c.ReadTopic(t.Context(), "orders"); !errors.Is(err, storage.ErrTopicNotFound) {
		t.Fatalf("the refused topic: %v", err)
	}
	fenceErr = nil
	n.create(c, "orders")
	if !slices.Equal(fenced, []storage.TopicUID{old.UID, old.UID}) {
		t.Errorf("fenced %v", fenced)
	}
}

func TestCacheMissIsNotADeletion(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-C15")
	n := newNode(t)
	c := n.start()
	if _, err := c.CachedActiveTopic(storage.TopicUID{1}); !errors.Is(err, storage.ErrStaleRoute) {
		t.Errorf("an unknown topic: %v", err)
	}
	topic := n.create(c, "orders")
	for i, step := range []func() error{
		func() error { return c.DeleteTopic(t.Context(), TopicDelete{Name: "orders"}) },
		func() error { return c.ForgetTopic(t.Context(), "orders", topic.UID) },
	} {
		if err := step(); err != nil {
			t.Fatal(err)
		}
		if _, err := c.CachedActiveTopic(topic.UID); !errors.Is(err, storage.ErrTopicNotFound) {
			t.Errorf("after step %d of the deletion: %v", i, err)
		}
	}
}

func TestLostContactIsReported(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-C15")
	cl := three(t)
	c := cl.nodes[0].cp
	cl.nodes[1].kill()
	cl.nodes[2].kill()
	cl.nodes[0].awaitStatus("contact is lost", func(st Status) bool { return c.CheckContact("t") != nil && !st.Ready })
	cl.start(cl.nodes[1])
	cl.nodes[0].awaitStatus("contact is back", func(st Status) bool { return c.CheckContact("t") == nil && st.Ready })
}

// A call site must show whether it can get stale metadata.
func TestLookupsAreNamedByFreshness(t *testing.T) {
	t.Parallel()
	metadataType := regexp.MustCompile(
		`metadata\.(Topic|View|Catalog)\b|root\.(State|Policy|Reduction)\b|group\.Group\b|NamedGroup|` +
			`membership\.Record\b|(transaction|registry)\.Table\b|\[\]\[\]storage\.BrokerID|TopicUID\) string`)
	for method := range reflect.TypeFor[*ControlPlane]().Methods() {
		signature := method.Type.String()
		local := metadataType.MatchString(signature) && !strings.Contains(signature, "context.Context")
		if local != strings.HasPrefix(method.Name, "Cached") {
			t.Errorf("%s: exactly the lookups without a context must be named Cached...", method.Name)
		}
	}
}
