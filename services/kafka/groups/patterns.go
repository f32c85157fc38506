package groups

import (
	"context"
	"math/big"
	"regexp"
	"regexp/syntax"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/services/kafka"
)

const (
	// maxPatternBytes and maxPatternSteps bound what a pattern costs for each byte of a name.
	maxPatternBytes, maxPatternSteps = 4 << 10, 8 << 10
	// turnSteps is the work after which a pattern lets the others have their turns.
	turnSteps = 1 << 20
	// maxPatterns limits the patterns whose matches are remembered.
	maxPatterns = 1024
	// listInterval is how long a list of the topics serves all patterns.
	listInterval = time.Second
)

// matcher is a compiled pattern.
type matcher struct {
	re    *regexp.Regexp
	steps int // for each byte of a name, at most
}

// matchesWhole reports whether the pattern matches a whole name, as in Kafka. Such a match is the
// leftmost and longest one. Anchors around the pattern would not do: it can end in a quotation.
func (m matcher) matchesWhole(name string) bool {
	at := m.re.FindStringIndex(name)
	return at != nil && at[0] == 0 && at[1] == len(name)
}

// compilePattern fails with INVALID_REGULAR_EXPRESSION.
func compilePattern(pattern string) (matcher, error) {
	tooLarge := kafka.Fail(kerr.InvalidRegularExpression,
		"a pattern is limited to 4 KiB, and to about twice that with its repetitions written out: simplify it")
	if len(pattern) > maxPatternBytes {
		return matcher{}, tooLarge
	}
	if usesUnicode(pattern) {
		return matcher{}, kafka.Fail(kerr.InvalidRegularExpression,
			`topic names are ASCII: write the pattern without other characters, and without \p, \P and \x{...}`)
	}
	parsed, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return matcher{}, kafka.Fail(kerr.InvalidRegularExpression, "the pattern is not in RE2 syntax: %v", err)
	}
	steps := countSteps(parsed)
	if steps > maxPatternSteps {
		return matcher{}, tooLarge
	}
	re, err := regexp.Compile(pattern)
	if err != nil {
		return matcher{}, tooLarge
	}
	re.Longest()
	return matcher{re, steps}, nil
}

// usesUnicode reports whether a pattern can name large sets of characters. The parser visits their
// members one by one, which can take seconds.
func usesUnicode(pattern string) bool {
	hasEscape := strings.Contains(pattern, `\p`) || strings.Contains(pattern, `\P`) || strings.Contains(pattern, `\x{`)
	return hasEscape || strings.ContainsFunc(pattern, func(r rune) bool { return r > unicode.MaxASCII })
}

// countSteps estimates the size of a compiled expression without compiling it.
func countSteps(re *syntax.Regexp) int {
	steps := 1 + len(re.Rune)
	for _, sub := range re.Sub {
		steps += countSteps(sub)
	}
	if re.Op == syntax.OpRepeat {
		steps *= max(re.Min, re.Max, 1) // the parser limits nested counts to a product of 1,000
	}
	return steps
}

// topicList is an immutable, sorted list of names.
type topicList struct {
	names  []string
	serial int // it counts the lists
}

// matches is what is known about a pattern. It is immutable once it is remembered.
type matches struct {
	list *topicList
	// tested and matched have a bit for each name of the list.
	tested, matched big.Int
	isComplete      bool // all names are tested
}

func (m *matches) covers(list *topicList) bool { return m.list == list && m.isComplete }

// copyTo returns a copy with the results for the names that a list has too.
func (m *matches) copyTo(list *topicList) *matches {
	next := &matches{list: list}
	if m.list == list {
		next.tested.Set(&m.tested)
		next.matched.Set(&m.matched)
		return next
	}
	for i, name := range list.names {
		before, isListed := slices.BinarySearch(m.list.names, name)
		if isListed {
			next.tested.SetBit(&next.tested, i, m.tested.Bit(before))
			next.matched.SetBit(&next.matched, i, m.matched.Bit(before))
		}
	}
	return next
}

// advance tests further names, for one turn.
func (m *matches) advance(pattern matcher) {
	steps := 0
	for i, name := range m.list.names {
		if m.tested.Bit(i) == 1 {
			continue
		}
		if steps >= turnSteps {
			return
		}
		steps += pattern.steps * len(name)
		m.tested.SetBit(&m.tested, i, 1)
		if pattern.matchesWhole(name) {
			m.matched.SetBit(&m.matched, i, 1)
		}
	}
	m.isComplete = true
}

// patterns finds the topics that patterns match. Every heartbeat asks, so it tests each name only
// once for each pattern. It is safe for concurrent use.
type patterns struct {
	listTopics func() []string // sorted
	// matching is full while a pattern is compiled or tested, which limits patterns to one CPU.
	matching chan struct{}

	mu     sync.Mutex
	list   *topicList
	listed time.Time
	known  map[string]*matches
}

func newPatterns(listTopics func() []string) *patterns {
	return &patterns{
		listTopics: listTopics, matching: make(chan struct{}, 1), list: &topicList{}, known: map[string]*matches{},
	}
}

// check returns nil for a valid pattern. Errors: those of ctx and compilePattern.
func (p *patterns) check(ctx context.Context, pattern string) error {
	_, found := p.lookUp(pattern)
	if found.isComplete {
		return nil
	}
	return p.takeTurn(ctx, pattern)
}

// match returns the names that a pattern matches, by a list that can be a little old. With an
// error, it returns those that it knows, and the next call continues. Errors: those of check.
func (p *patterns) match(ctx context.Context, pattern string) (names []string, err error) {
	list, found := p.lookUp(pattern)
	for err == nil && !found.covers(list) {
		err = p.takeTurn(ctx, pattern)
		list, found = p.lookUp(pattern)
	}
	for i, name := range found.list.names {
		if found.matched.Bit(i) == 1 {
			names = append(names, name)
		}
	}
	return names, err
}

// lookUp returns the current list, and what is known about a pattern.
func (p *patterns) lookUp(pattern string) (*topicList, *matches) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Since(p.listed) >= listInterval {
		names := p.listTopics()
		if !slices.Equal(names, p.list.names) {
			p.replaceList(&topicList{names: names})
		}
		p.listed = time.Now()
	}
	if found := p.known[pattern]; found != nil {
		return p.list, found
	}
	return p.list, &matches{list: &topicList{}}
}

// replaceList forgets the patterns that have missed several lists, which they would keep in memory.
func (p *patterns) replaceList(next *topicList) {
	const keptLists = 8
	next.serial = p.list.serial + 1
	for pattern, found := range p.known {
		if next.serial-found.list.serial > keptLists {
			delete(p.known, pattern)
		}
	}
	p.list = next
}

// takeTurn tests some of the names that are new to a pattern.
func (p *patterns) takeTurn(ctx context.Context, pattern string) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	select {
	case p.matching <- struct{}{}:
		defer func() { <-p.matching }()
	case <-ctx.Done():
		return ctx.Err()
	}
	list, old := p.lookUp(pattern) // another member may have done the work meanwhile
	if old.covers(list) {
		return nil
	}
	compiled, err := compilePattern(pattern) // it is too large to be remembered
	if err != nil {
		return err
	}
	next := old.copyTo(list)
	next.advance(compiled)
	p.remember(pattern, next)
	return nil
}

func (p *patterns) remember(pattern string, found *matches) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.known, pattern)
	for other := range p.known {
		if len(p.known) < maxPatterns {
			break
		}
		delete(p.known, other)
	}
	p.known[pattern] = found
}

// listNames returns the sorted names of the topics that a pattern can match, from the cache.
func (s *Service) listNames() (names []string) {
	for t := range s.deps.ControlPlane.CachedTopicsOfAllShards() {
		if !t.IsStaging() {
			names = append(names, t.Name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names) // a split can repeat one
}
