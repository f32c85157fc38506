package fetch

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
)

// feedReader reads a feed from a cursor for a while, and returns its values and its last cursor.
type feedReader func(t *testing.T, s *Service, cursor string) (values []string, next string)

func readEvents(query string) feedReader {
	return func(t *testing.T, s *Service, id string) ([]string, string) {
		res := requestEvents(t, s, rpc.Deps{}, query, id)
		return res.values, res.lastEvent().ID
	}
}

func readPages(call func(context.Context, *Service, string, func(*v1.FetchResponse) error) error) feedReader {
	return func(t *testing.T, s *Service, cursor string) (values []string, next string) {
		ctx, cancel := context.WithTimeout(t.Context(), defaultHeartbeat+time.Second)
		defer cancel()
		err := call(ctx, s, cursor, func(page *v1.FetchResponse) error {
			for _, r := range page.GetRecords() {
				values = append(values, string(r.GetValue().GetData()))
			}
			next = page.GetCursor()
			return nil
		})
		if ctx.Err() == nil {
			t.Fatal(err)
		}
		return values, next
	}
}

func readSubscription(key string, wantsKeyCursor bool) feedReader {
	return readPages(func(ctx context.Context, s *Service, cursor string, send func(*v1.FetchResponse) error) error {
		req := &v1.SubscribeRequest{Topic: "t", Filter: filterKey(key), KeyCursor: wantsKeyCursor, Cursor: cursor}
		return s.stream(ctx, req, 0, send)
	})
}

func readKeys(keys ...string) feedReader {
	return readPages(func(ctx context.Context, s *Service, cursor string, send func(*v1.FetchResponse) error) error {
		return s.followKeys(ctx, followRequest(cursor, keys...), func(m *v1.FollowResponse) error {
			return send(m.GetPage())
		})
	})
}

// Version 0.8.0 has issued these cursors, for the same topic. They must never change: clients have
// stored them, and take new ones to brokers of that version during an upgrade.
func TestFeedsIssueAndResumeTheCursorsOfARelease(t *testing.T) {
	inv.Covers(t, "INV-E1", "INV-O8")
	for _, c := range []struct {
		name         string
		read         feedReader
		want, cursor string
	}{
		{
			"events of a key", readEvents("key=a"), "a1",
			"Awlbboyp8cRO0hIcChABAAAAAAAAAAAAAAAAAAAAEggQARgBIAEoAQTi2ZE",
		},
		{
			"events of a prefix", readEvents("key_prefix=a&last=5"), "a1",
			"AQoQAQAAAAAAAAAAAAAAAAAAABIEIAEoARIIEAEYASABKAFNixP-",
		},
		{
			"events of two keys", readEvents("key=b&key=a"), "a1 b1",
			"BAoQAQAAAAAAAAAAAAAAAAAAABIRCZuf8xqhKkV4EgYSBCABKAESFQlbboyp8cRO0hIKEggQARgBIAEoAYfVOHk",
		},
		{
			"Subscribe", readSubscription("a", false), "a1",
			"AQoQAQAAAAAAAAAAAAAAAAAAABICIAESCBABGAEgASgBnqpgWg",
		},
		{
			"Subscribe with key_cursor", readSubscription("a", true), "a1",
			"Awlbboyp8cRO0hIcChABAAAAAAAAAAAAAAAAAAAAEggQARgBIAEoAQTi2ZE",
		},
		{
			"Follow of one key", readKeys("a"), "a1",
			"BAoQAQAAAAAAAAAAAAAAAAAAABIVCVtujKnxxE7SEgoSCBABGAEgASgBKy8Fpw",
		},
		{
			"Follow of two keys", readKeys("a", "b"), "a1 b1",
			"BAoQAQAAAAAAAAAAAAAAAAAAABIVCVtujKnxxE7SEgoSCBABGAEgASgBEhEJm5_zGqEqRXgSBhIEIAEoAQLmO-Q",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, k := newKeyedTopic(t, 2)
				k.write("a", "a0")
				k.write("b", "b0")
				if _, got := c.read(t, s, ""); got != c.cursor {
					t.Fatalf("got the cursor %q, want %q", got, c.cursor)
				}
				k.write("a", "a1")
				k.write("b", "b1")
				k.replace(nil, k.findOwner("a"))
				values, _ := c.read(t, s, c.cursor)
				if got := strings.Join(slices.Sorted(slices.Values(values)), " "); got != c.want {
					t.Errorf("resumed with %q, want %q", got, c.want)
				}
			})
		})
	}
}
