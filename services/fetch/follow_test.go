package fetch

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func followRequest(cursor string, keys ...string) *v1.FollowRequest {
	req := &v1.FollowRequest{Topic: "t", Cursor: cursor}
	for _, key := range keys {
		req.Keys = append(req.Keys, textPayload(key))
	}
	return req
}

// followKeys returns a stream that lasts until stop is called.
func (l *liveLog) followKeys(req *v1.FollowRequest) (_ *follower, stop func()) {
	f := &follower{}
	ctx, cancel := context.WithCancel(l.t.Context())
	ctx, ticket, err := admission.New(admission.Config{}, admission.Deps{Gate: f}).
		Admit(ctx, admission.Call{Limit: storage.LimitRequest, ResponseCost: 1, Stream: true})
	if err != nil {
		l.t.Fatal(err)
	}
	go func() {
		f.err = l.s.followKeys(ctx, req, func(m *v1.FollowResponse) error {
			f.got, f.last = f.got+joinValues(m.GetPage()), m.GetPage()
			ticket.Sent(ctx, len(m.GetPage().GetCursor()))
			return nil
		})
	}()
	synctest.Wait()
	f.charged.Store(0)
	return f, func() {
		cancel()
		synctest.Wait()
	}
}

func TestWriteCostsAFeedOfManyKeysOnePage(t *testing.T) {
	inv.Covers(t, "INV-E2")
	countLookups := func(keys ...string) (lookups int) {
		withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
			f, _ := l.followKeys(followRequest("", keys...))
			other, _ := l.followKeys(followRequest("", "x", "y"))
			l.change(func() { l.lookups = 0 })
			l.write("0=a", "nobody="+strings.Repeat("x", 100_000))
			l.change(func() { lookups = l.lookups })
			l.passTime(3 * defaultHeartbeat)
			if f.got != "a" || f.charged.Load() != admission.MinCharge || other.got != "" || other.charged.Load() != 0 {
				t.Errorf("got %q for %d bytes, and %q for %d", f.got, f.charged.Load(), other.got, other.charged.Load())
			}
		})
		return lookups
	}
	if one, many := countLookups("0"), countLookups(strings.Split("0123456789", "")...); many != one {
		t.Errorf("a write takes %d passes with one key, and %d with ten", one, many)
	}
}

func TestQuietKeysMoveOnWhileAnotherIsBusy(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		f, _ := l.followKeys(followRequest("", "busy", "quiet"))
		for range 15 {
			l.write("busy=a")
			l.passTime(time.Second)
		}
		byKey, _ := frontier.SplitKeys(f.last.GetCursor())
		at, err := frontier.ParseAny(byKey[storage.PositionOfKey([]byte("quiet"))], l.topic.UID)
		if err != nil || at.Positions[0].Offset < 10 {
			t.Errorf("the quiet key is at %+v, %v; want at least offset 10", at, err)
		}
	})
}

func TestKeysChangeOnReconnectionWithoutARepeatOrALoss(t *testing.T) {
	inv.Covers(t, "INV-E1")
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		l.write("a=1", "b=2", "c=3", "c=4")
		cursor := ""
		for i, step := range []struct{ keys, want string }{
			{"ab", "12ab"}, {"bca", "BBAACabc"}, {"c", "CCc"}, {"ac", "CCAac"},
		} {
			req := followRequest(cursor, strings.Split(step.keys, "")...)
			req.Last = 1
			f, stop := l.followKeys(req)
			for _, key := range []string{"a", "b", "c"} {
				l.write(key + "=" + key)
			}
			stop()
			l.write("a=A", "b=B", "c=C", "a=A", "b=B", "c=C") // more than a new key gets
			sortText := func(text string) string { return strings.Join(slices.Sorted(strings.SplitSeq(text, "")), "") }
			cursor = f.last.GetCursor()
			if sortText(f.got) != sortText(step.want) {
				t.Errorf("stream %d: got %q, want %q", i, f.got, step.want)
			}
		}
	})
}

// Each stream breaks after any page, and the next has other keys.
func TestFeedOfSeveralKeysReadsEveryRecordOnce(t *testing.T) {
	inv.Covers(t, "INV-E1")
	errBroken, all := errors.New("the stream has broken"), []string{"a", "b", "c", ""}
	rapid.Check(t, func(rt *rapid.T) {
		rapid.SyncTest(rt, func(rt *rapid.T) {
			s, k := newKeyedTopic(t, rapid.IntRange(1, 2).Draw(rt, "ranges"))
			written, cursor := map[string][]string{}, ""
			due, got := map[string]int{}, map[string][]string{} // of the keys in the cursor
			follow := func(keys []string, last, pages int) {
				ctx, cancel := context.WithTimeout(rt.Context(), 5*time.Second)
				defer cancel()
				req := followRequest(cursor, keys...)
				req.Last, req.MaxRecords, req.Encoding = int32(last), 1, v1.Encoding_TEXT
				err := s.followKeys(ctx, req, func(m *v1.FollowResponse) error {
					maps.DeleteFunc(due, func(key string, _ int) bool { return !slices.Contains(keys, key) })
					for _, start := range m.GetStarts() {
						key := keys[start.GetIndex()]
						if _, continues := due[key]; !continues {
							due[key], got[key] = 0, nil
							if last > 0 {
								due[key] = max(0, len(written[key])-last)
							}
						}
					}
					for _, r := range m.GetPage().GetRecords() {
						got[r.GetKey().GetText()] = append(got[r.GetKey().GetText()], r.GetValue().GetText())
					}
					cursor, pages = m.GetPage().GetCursor(), pages-1
					if pages == 0 {
						return errBroken
					}
					return nil
				})
				if !errors.Is(err, errBroken) && ctx.Err() == nil {
					rt.Fatalf("the stream has ended with %v", err)
				}
			}
			rt.Repeat(map[string]func(*rapid.T){
				"write": func(*rapid.T) {
					key, value := rapid.SampledFrom(all).Draw(rt, "key"), fmt.Sprint(k.clock)
					written[key] = append(written[key], value)
					k.write(key, value)
				},
				"replace": func(*rapid.T) { rapid.SampledFrom(k.listReplacements()).Draw(rt, "replacement")() },
				"follow": func(*rapid.T) {
					keys := rapid.SliceOfNDistinct(rapid.SampledFrom(all), 1, 4, rapid.ID).Draw(rt, "keys")
					follow(keys, rapid.IntRange(0, 2).Draw(rt, "last"), rapid.IntRange(1, 6).Draw(rt, "pages"))
				},
			})
			follow(all, 0, -1)
			for _, key := range all {
				if want := written[key][due[key]:]; !slices.Equal(got[key], want) {
					rt.Fatalf("key %q: got %v, want %v", key, got[key], want)
				}
			}
		})
	})
}

func TestBlockedRangeHoldsUpNoOtherKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, k := newKeyedTopic(t, 256)
		k.write("a", "1")
		k.write("b", "2")
		k.onlyAsks = k.findOwner("b")
		got := ""
		err := s.followKeys(t.Context(), followRequest("", "a", "b"), func(m *v1.FollowResponse) error {
			got += joinValues(m.GetPage())
			return nil
		})
		if got != "2" || !rpc.Retryable(err) {
			t.Errorf("got %q and %v, want the second key's record and a retryable error", got, err)
		}
	})
}

func TestInvalidFeedsOfSeveralKeysAreRefused(t *testing.T) {
	s, _ := newKeyedTopic(t, 1)
	edit := func(change func(*v1.FollowRequest)) *v1.FollowRequest {
		req := followRequest("", "a")
		change(req)
		return req
	}
	ofOtherTopic, _ := frontier.KeysToken(storage.TopicUID{99}, []*frontier.Frontier{
		{Key: new(storage.PositionOfKey([]byte("a"))), Positions: []frontier.Position{{}}},
	})
	for i, c := range []struct {
		req  *v1.FollowRequest
		want v1.Reason
	}{
		{followRequest(""), v1.Reason_INVALID_ARGUMENT},
		{followRequest("", "a", "a"), v1.Reason_INVALID_ARGUMENT},
		{followRequest("", make([]string, 65)...), v1.Reason_LIMIT_EXCEEDED},
		{followRequest("damaged", "a"), v1.Reason_INVALID_CURSOR},
		{followRequest(ofOtherTopic, "a"), v1.Reason_INVALID_CURSOR},
		{edit(func(r *v1.FollowRequest) { r.Keys[0] = &v1.Payload{} }), v1.Reason_INVALID_ARGUMENT},
		{edit(func(r *v1.FollowRequest) { r.Encoding = v1.Encoding_RAW }), v1.Reason_INVALID_ARGUMENT},
		{edit(func(r *v1.FollowRequest) { r.Last = 1001 }), v1.Reason_INVALID_ARGUMENT},
	} {
		err := s.followKeys(t.Context(), c.req, func(*v1.FollowResponse) error { return errors.New("it was accepted") })
		if _, _, detail, _ := rpc.Describe(err); detail.GetReason() != c.want {
			t.Errorf("request %d: got %v, want %v", i, err, c.want)
		}
	}
}

func TestEventsOfSeveralKeysResumeWithAnyOfThem(t *testing.T) {
	inv.Covers(t, "INV-E1")
	synctest.Test(t, func(t *testing.T) {
		s, k := newKeyedTopic(t, 2)
		lastID := ""
		for i, step := range []struct{ query, want string }{
			{"key=a", "a0"}, {"key=a&key=b&last=1", "a1 b1"}, {"key=b&last=5", "b2"},
		} {
			k.write("a", fmt.Sprint("a", i))
			k.write("b", fmt.Sprint("b", i))
			res := requestEvents(t, s, rpc.Deps{}, step.query, lastID)
			if got := strings.Join(slices.Sorted(slices.Values(res.values)), " "); got != step.want {
				t.Errorf("%s: got %q, want %q", step.query, got, step.want)
			}
			lastID = res.lastEvent().ID
		}
	})
}

func TestSearchOfAnAddedKeyHoldsUpNoOtherKey(t *testing.T) {
	inv.Covers(t, "INV-E3")
	synctest.Test(t, func(t *testing.T) {
		s, k := newKeyedTopic(t, 256)
		ctx, cancel := context.WithCancel(t.Context())
		var cursor, got string
		receive := func(m *v1.FollowResponse) error {
			cursor, got = m.GetPage().GetCursor(), got+joinValues(m.GetPage())
			cancel()
			return nil
		}
		_ = s.followKeys(ctx, followRequest("", "b"), receive) // it ends after the first page
		k.write("b", "1")
		k.onlyAsks = k.findOwner("b")
		req := followRequest(cursor, "b", "a") // the second key has the first turn
		req.Last = 5
		if err := s.followKeys(t.Context(), req, receive); got != "1" || !rpc.Retryable(err) {
			t.Errorf("got %q and %v, want the old key's record and a retryable error", got, err)
		}
	})
}

func TestFeedWhoseKeysAreAllBlockedSendsNoPage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, k := newKeyedTopic(t, 256)
		k.onlyAsks = k.findOwner("other")
		began := time.Now()
		err := s.followKeys(t.Context(), followRequest("", "a", "b", "c"), func(m *v1.FollowResponse) error {
			return fmt.Errorf("got the page %v", m)
		})
		if took := time.Since(began); !rpc.Retryable(err) || took >= 2*blockedGrace {
			t.Errorf("got %v after %v, want a retryable error after one grace period", err, took)
		}
	})
}

func TestKeysWaitOnlyOnceForASealThatDoesNotCome(t *testing.T) {
	fromLatest, fromLast := followRequest("", "a", "b", "c"), followRequest("", "a", "b", "c")
	fromLatest.Start, fromLast.Last = &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}}, 1
	for _, req := range []*v1.FollowRequest{fromLatest, fromLast} {
		synctest.Test(t, func(t *testing.T) {
			s, k := newKeyedTopic(t, 256)
			s.deps.Replicas = fencedReplicas{k}
			began := time.Now()
			err := s.followKeys(t.Context(), req, func(*v1.FollowResponse) error { return nil })
			if took := time.Since(began); !rpc.Retryable(err) || took != blockedGrace {
				t.Errorf("%v: got %v after %v, want a retryable error after one grace period", req, err, took)
			}
		})
	}
}

// fencedReplicas have primaries that no longer serve their segments.
type fencedReplicas struct{ Replicas }

func (fencedReplicas) Latest(context.Context, *metadata.Segment) (storage.End, error) {
	return 0, storage.ErrStaleRoute
}
