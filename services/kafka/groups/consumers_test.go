package groups

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
)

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
