package groups

import (
	"context"
	"math/big"
	"regexp"
	"regexp/syntax"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/services/kafka"
)

const (
	// maxPatternBytes and maxPatternSteps bound what a pattern costs for each byte of a name.
	maxPatternBytes, maxPatternSteps = 4 << 10, 8 << 10
	// maxPatterns limits the patterns whose matches are remembered.
	maxPatterns = 1024
	// listInterval is how long a list of the topics serves all patterns.
	listInterval = time.Second
)

// compilePattern returns an expression that matches whole names, as in Kafka. Errors:
// INVALID_REGULAR_EXPRESSION.
func compilePattern(pattern string) (*regexp.Regexp, error) {
	tooLarge := kafka.Fail(kerr.InvalidRegularExpression,
		"a pattern is limited to 4 KiB, and to about twice that with its repetitions written out: simplify it")
	if len(pattern) > maxPatternBytes {
		return nil, tooLarge
	}
	parsed, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return nil, kafka.Fail(kerr.InvalidRegularExpression, "the pattern is not in RE2 syntax: %v", err)
	}
	if countSteps(parsed) > maxPatternSteps {
		return nil, tooLarge
	}
	// The parsed form has no open quotation or flag that could reach the anchor.
	whole, err := regexp.Compile("^(?:" + parsed.String() + ")$")
	if err != nil {
		return nil, tooLarge
	}
	return whole, nil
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

// matches has a bit for each name of a list that a pattern matches. It is immutable.
type matches struct {
	list *topicList
	bits big.Int
}

// patterns finds the topics that patterns match. Every heartbeat asks, so it tests each name only
// once for each pattern. It is safe for concurrent use.
type patterns struct {
	listTopics func() []string // sorted
	// matching is full while a pattern is tested, so that patterns never take more than one CPU.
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

// match returns the names that a pattern matches, by a list that can be a little old. Errors: those
// of ctx and compilePattern.
func (p *patterns) match(ctx context.Context, pattern string) (names []string, _ error) {
	list, found := p.lookUp(pattern)
	if found.list != list {
		var err error
		found, err = p.update(ctx, pattern)
		if err != nil {
			return nil, err
		}
	}
	for i, name := range found.list.names {
		if found.bits.Bit(i) == 1 {
			names = append(names, name)
		}
	}
	return names, nil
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

// update tests the names that are new to a pattern.
func (p *patterns) update(ctx context.Context, pattern string) (*matches, error) {
	select {
	case p.matching <- struct{}{}:
		defer func() { <-p.matching }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	list, old := p.lookUp(pattern) // another member may have done the work meanwhile
	if old.list == list {
		return old, nil
	}
	re, err := compilePattern(pattern)
	if err != nil {
		return nil, err
	}
	next := &matches{list: list}
	for i, name := range list.names {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		before, isTested := slices.BinarySearch(old.list.names, name)
		if (isTested && old.bits.Bit(before) == 1) || (!isTested && re.MatchString(name)) {
			next.bits.SetBit(&next.bits, i, 1)
		}
	}
	p.remember(pattern, next)
	return next, nil
}

func (p *patterns) remember(pattern string, found *matches) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for other := range p.known {
		if len(p.known) < maxPatterns {
			break
		}
		delete(p.known, other)
	}
	p.known[pattern] = found
}

// listPartitioned returns the sorted names of the topics that a pattern can match, from the cache.
func (s *Service) listPartitioned() (names []string) {
	for t := range s.deps.ControlPlane.CachedTopicsOfAllShards() {
		if t.Partitions.Count > 0 && !t.IsStaging() {
			names = append(names, t.Name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names) // a split can repeat one
}
