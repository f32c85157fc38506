package split

import (
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

func TestOversizedArcIsRefused(t *testing.T) {
	s := newSim(t, 0, map[string]int{})
	labels := map[string]string{}
	for i := range topicconfig.MaxLabels {
		labels[fmt.Sprint("label", i)] = strings.Repeat("x", topicconfig.MaxLabelValue)
	}
	for i := range MaxArcBytes / (topicconfig.MaxLabels * topicconfig.MaxLabelValue) {
		nonce := s.nonce()
		s.commit(0, &metadata.CreateTopic{
			Name: fmt.Sprint("topic", i), UID: storage.TopicUID(nonce), Nonce: nonce, InitialRanges: 1, Labels: labels,
		})
	}
	source := s.group(0).head()
	start := &root.StartSplit{Target: 1, Token: math.MaxUint64 / 16, Founder: simBroker, Nonce: s.nonce()}
	if err := CheckSize(start, s.ring(), source); err != nil {
		t.Fatalf("a small part: %v", err)
	}
	start.Token = math.MaxUint64 - 1
	err := CheckSize(start, s.ring(), source)
	if !errors.Is(err, storage.ErrArcTooLarge) || !strings.Contains(err.Error(), "33 MiB") {
		t.Fatalf("nearly all: %v", err)
	}

	// An arc that has grown since the start cancels its split.
	s.commitRoot(start)
	step, err := Next(Observation{
		Vnode: s.ring().Vnode(1), Source: source, Target: s.group(1).head(), Unready: func() string { return "" },
	})
	if _, cancels := step.Root.(*root.CancelSplit); !cancels || !errors.Is(err, storage.ErrArcTooLarge) {
		t.Fatalf("got %+v, %v; want a cancellation with ErrArcTooLarge", step, err)
	}
}

func TestFullestPrefersTopicsThenWidth(t *testing.T) {
	ring := root.Ring{Vnodes: []root.Vnode{
		{ID: 0, Arcs: []metadata.Arc{{First: 0, Last: 9}}},
		{ID: 1, Arcs: []metadata.Arc{{First: 10, Last: 99}}},
		{ID: 2, Arcs: []metadata.Arc{{First: 100, Last: 189}}},
	}}
	for want, topics := range map[uint32][]int{0: {3, 2, 2}, 1: {0, 0, 0}, 2: {1, 0, 1}} {
		if got := Fullest(ring, func(v uint32) int { return topics[v] }); got != want {
			t.Errorf("with %v topics: vnode %d, want %d", topics, got, want)
		}
	}
}
