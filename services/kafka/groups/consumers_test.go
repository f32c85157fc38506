package groups

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

// outdated is the control plane of a cluster whose level has not been raised.
type outdated struct{ ControlPlane }

func (outdated) CachedState() *root.State {
	return &root.State{Level: storage.LevelConsumerProtocol - 1}
}

func (o outdated) ReadState(context.Context) (*root.State, error) { return o.CachedState(), nil }

func TestConsumerProtocolNeedsItsLevel(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	server := kafka.New(kafka.Config{Self: 1, Advertise: "localhost:1"}, kafka.Deps{
		Admission: admission.New(admission.Config{}, admission.Deps{}), ControlPlane: alone{}, Logger: log,
		Brokers: func() []placement.Broker { return []placement.Broker{{ID: 1}} },
		Observe: func(string, string, time.Duration) {},
	})
	New(Config{Self: 1}, Deps{Server: server, ControlPlane: outdated{}, Logger: log})
	res := serveOnce(t, server, &kmsg.ConsumerGroupHeartbeatRequest{Version: 1, Group: "g", MemberID: "m"})
	if code := res.(*kmsg.ConsumerGroupHeartbeatResponse).ErrorCode; code != kerr.UnsupportedVersion.Code {
		t.Errorf("got the code %d", code)
	}
}

func TestPatternsMatchWholeNamesOfTheCurrentTopics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		topics := []string{"a", "ab", "b", "ca"}
		p := newPatterns(func() []string { return topics })
		expect := func(pattern string, want ...string) {
			t.Helper()
			got, err := p.match(t.Context(), pattern)
			if err != nil || !slices.Equal(got, want) {
				t.Errorf("%s matches %v, want %v: %v", pattern, got, want, err)
			}
		}
		expect("a|b", "a", "b")
		expect(`\Qa`, "a")
		expect("a|ab", "a", "ab")
		expect("a.*?", "a", "ab")
		expect(strings.Repeat(`\D`, 1600))
		expect("(?i)A.*", "a", "ab")
		topics = []string{"0", "ab", "ac", "b"}
		<-time.After(listInterval)
		expect("(?i)A.*", "ab", "ac")
		expect("a|b", "b")
	})
}

func TestPatternsWithUnicodeAreRefused(t *testing.T) {
	p := newPatterns(func() []string { return nil })
	for _, pattern := range []string{`(?i)[B-\x{1e942}]`, "(?i)[B-\U0001e942]", `\pL`, `[\P{Greek}]`} {
		err := p.check(t.Context(), pattern)
		if !errors.Is(err, kerr.InvalidRegularExpression) {
			t.Errorf("%s: got %v", pattern, err)
		}
	}
}

func TestSlowPatternKeepsItsProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var topics []string
		for i := range 20 {
			topics = append(topics, fmt.Sprintf("%0200d", i))
		}
		const pattern = `\d+|x{999}`
		p := newPatterns(func() []string { return topics })
		expired, cancel := context.WithCancel(t.Context())
		cancel()
		for known := 0; known < len(topics); {
			err := p.takeTurn(t.Context(), pattern)
			got, _ := p.match(expired, pattern)
			if err != nil || len(got) <= known || len(got) > known+5 {
				t.Fatalf("a turn leads from %d to %d names: %v", known, len(got), err)
			}
			known = len(got)
			if known < 10 { // the progress also outlasts a change of the list
				topics = append(slices.Clone(topics), fmt.Sprintf("%0200d", len(topics)))
			}
			<-time.After(listInterval)
		}
	})
}
