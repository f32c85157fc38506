package admin

import (
	"context"
	"errors"
	"iter"
	"slices"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

type unreadableShard struct{ Cluster }

func (unreadableShard) ReadOrCachedTopics(context.Context) (iter.Seq[*metadata.Topic], bool) {
	return slices.Values([]*metadata.Topic{}), false
}

func TestDegradedBrokerGivesNoIncompletePreview(t *testing.T) {
	healthy, degrade := context.WithCancelCause(t.Context())
	defer degrade(nil)
	ctx, _, err := admission.New(admission.Config{}, admission.Deps{
		WhileHealthy: func() context.Context { return healthy },
	}).Admit(t.Context(), admission.Call{Limit: storage.LimitGuest})
	if err != nil {
		t.Fatal(err)
	}
	s := New(Deps{Cluster: unreadableShard{}})
	p := &preview{Change: root.Change{After: &root.State{}}, req: &v1.PreviewPolicyRequest{OnlyReductions: true}}
	if err := s.previewAllTopics(ctx, p); err != nil || !p.incomplete {
		t.Errorf("a healthy broker: %v, incomplete: %v", err, p.incomplete)
	}
	degrade(storage.ErrUnavailable)
	if err := s.previewAllTopics(ctx, p); !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("a degraded broker: %v", err)
	}
}
