package fetch

import (
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// followLate returns a feed of the key "ann", whose client stalls at its first heartbeat until
// resume is called.
func (l *liveLog) followLate() (_ *follower, resume func()) { return l.delay(l.followKey("ann")) }

// delay stalls a feed in a heartbeat, until resume is called.
func (l *liveLog) delay(f *follower) (_ *follower, resume func()) {
	l.change(func() { f.stall = make(chan struct{}) })
	l.passTime(defaultHeartbeat)
	return f, func() {
		close(f.stall)
		synctest.Wait()
	}
}

func TestFeedsOfOneKeyShareAPageAndEachPaysForIt(t *testing.T) {
	for _, value := range []string{"a", strings.Repeat("a", 3*feedPageBytes)} {
		withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
			tracer, observed := &valueTracer{}, 0
			l.change(func() { l.s.deps.Tracer = tracer })
			first := l.followKey("ann")
			second, resume := l.followLate()
			l.write("ann=" + value)
			l.change(func() { l.s.deps.Observe = countRecords(&observed) })
			resume()
			if second.last != first.last || second.got != value {
				t.Errorf("the second feed has a page of its own, with %d bytes", len(second.got))
			}
			if second.charged.Load() != first.charged.Load() || observed != 1 || tracer.values != value+value {
				t.Errorf("the feeds have paid %d and %d bytes; %d records are counted, and %d bytes traced",
					first.charged.Load(), second.charged.Load(), observed, len(tracer.values))
			}
		})
	}
}

func TestFeedTakesNoPageOfAnotherRequestOrPosition(t *testing.T) {
	inv.Covers(t, "INV-E1")
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		contains := filterKey("ann")
		contains.Contains = filterKey("c").Key
		// This feed is late too, so that it meets the others' pages in any order of the goroutines.
		filtered, resumeFiltered := l.delay(l.follow(&v1.SubscribeRequest{Filter: contains}))
		others := []*follower{l.followKey("ann"), l.followKey("ann"), l.followKey("bob"), l.followKey("bob")}
		late, resume := l.followLate()
		l.write("ann=a", "bob=b")
		l.write("ann=c")
		resume()
		resumeFiltered()
		got := []string{filtered.got, late.got}
		for _, f := range others {
			got = append(got, f.got)
		}
		if text, want := strings.Join(got, " "), "c ac ac ac b b"; text != want {
			t.Errorf("the feeds have %q, want %q", text, want)
		}
	})
}

func TestSharedPageServesNoDeletedRecord(t *testing.T) {
	inv.Covers(t, "INV-E4")
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		l.followKey("ann")
		late, resume := l.followLate()
		l.write("ann=private")
		l.change(l.seal)
		l.change(func() { l.apply(t, &metadata.TrimRange{TopicName: "t", Range: only.Range, Before: 1}) })
		resume()
		if late.got != "(TRIMMED)" {
			t.Errorf("after a trim, the feed has %q", late.got)
		}
	})
}

func TestSharedPagesEndWithAPurgeOrTheirLifetime(t *testing.T) {
	inv.Covers(t, "INV-E4")
	for name, drop := range map[string]func(*liveLog){
		"purge":    func(l *liveLog) { l.s.PurgeWindows(l.topic) },
		"lifetime": func(l *liveLog) { l.passTime(expiryInterval) },
	} {
		withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
			measure := func() (bytes int) {
				l.s.windows.withLock(func() { bytes = l.s.windows.shared.bytes })
				return bytes
			}
			l.followKey("ann")
			l.followKey("ann")
			l.write("ann=private")
			before := measure()
			drop(l)
			if before == 0 || measure() != 0 {
				t.Errorf("%s: the pages had %d bytes, and have %d", name, before, measure())
			}
		})
	}
}

func TestEventsOfOneKeyAreCompleteForEachFeed(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		queries := []string{"key=ann", "key=ann", "key=ann", "key=ann&encoding=data", "key=ann&encoding=data"}
		var clients sync.WaitGroup
		for _, query := range queries {
			clients.Go(func() {
				got := requestEvents(t, l.s, rpc.Deps{}, query, "")
				isText := strings.Contains(got.Body.String(), `"text"`)
				if strings.Join(got.values, "") != "ab" || isText == strings.HasSuffix(query, "data") {
					t.Errorf("%s: got %s", query, got.Body)
				}
			})
		}
		l.write("ann=a")
		l.write("ann=b")
		clients.Wait()
	})
}

func countRecords(total *int) func(storage.TopicUID, int, int, time.Duration, error) {
	return func(_ storage.TopicUID, records, _ int, _ time.Duration, _ error) { *total += records }
}
