package broker_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const foldedSegments = 9

// With the default policy, old segments are evicted and folded. They stay listed and readable after
// a restart, a lost object can be resolved, and a lost page is reported by name and rebuilt.
func TestFoldedHistoryOnARealBroker(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-T19")
	bucket, cfg := t.TempDir(), config(t.TempDir())
	cfg.Bucket, cfg.FoldSegments, cfg.FoldAfter = "dir:"+bucket, 2, time.Nanosecond
	c, stop := serve(t, cfg)
	defer func() { stop() }()
	restart := func() {
		stop()
		stop = func() {}
		c, stop = serve(t, cfg)
	}
	writeSegments(t, c)
	awaitTiering(t, c, func(st *v1.GetTieringStatusResponse) bool { return st.GetFoldedSegments() >= 6 })
	cfg.FoldAfter = time.Hour // no more pages are written
	restart()
	segments := listByThrees(t, c)
	if got, err := fetchValues(t, c); err != nil || got != "012345678" || len(segments) != foldedSegments {
		t.Fatalf("read %q from %d segments: %v", got, len(segments), err)
	}

	n := slices.IndexFunc(segments, func(seg *v1.Segment) bool { return len(seg.GetReplicas()) == 0 })
	lost := segments[n]
	if err := os.Remove(filepath.Join(bucket, lost.GetObject().GetKey())); err != nil {
		t.Fatal(err)
	}
	testwait.NoError(t, "the segment is resolved", func() error { // refused until the evicted file is deleted
		_, err := c.Admin().ResolveSegment(t.Context(), &v1.ResolveSegmentRequest{
			Topic: "t", Segment: lost.GetId(), LostFrom: new(lost.GetBase()),
		})
		return err
	})
	readsTheRest := func() error {
		got, err := fetchValues(t, c)
		if err == nil && got != "012345678"[:n]+"012345678"[n+1:] {
			t.Fatalf("after the loss of segment %d: %q", n, got)
		}
		return err
	}
	if err := readsTheRest(); err != nil {
		t.Fatal(err)
	}
	from, until, err := c.FindLast(t.Context(), "t", foldedSegments-2)
	if err != nil {
		t.Fatal(err)
	}
	want := slices.Delete(strings.Split("012345678", ""), n, n+1)[1:]
	if got := consumeValues(t, c, "t", from, until); !slices.Equal(got, want) {
		t.Errorf("the last records are %q, want %q", got, want)
	}

	pauseTiering(t, c, true) // which delays the rebuild
	pages, _ := filepath.Glob(filepath.Join(bucket, "*", "p1"))
	if len(pages) != 1 || os.RemoveAll(pages[0]) != nil {
		t.Fatalf("page directories: %v", pages)
	}
	restart()
	_, err = fetchValues(t, c)
	st := awaitTiering(t, c, func(st *v1.GetTieringStatusResponse) bool { return len(st.GetBadPages()) > 0 })
	if bad := st.GetBadPages()[0]; err == nil || !strings.Contains(err.Error(), bad.GetKey()) ||
		bad.GetProblem() != "missing" {
		t.Fatalf("the status lists %v, and the read returns %v", bad, err)
	}
	pauseTiering(t, c, false)
	testwait.NoError(t, "the remaining records are read", readsTheRest)
}

func pauseTiering(t *testing.T, c *client.Client, paused bool) {
	t.Helper()
	testwait.NoError(t, "tiering is paused or resumed", func() error {
		_, err := c.Admin().SetTieringPaused(t.Context(), &v1.SetTieringPausedRequest{Paused: paused})
		return err
	})
}

func writeSegments(t *testing.T, c *client.Client) {
	t.Helper()
	if _, err := c.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: "t"}); err != nil {
		t.Fatal(err)
	}
	for n := range foldedSegments {
		if err := c.Produce(t.Context(), "t", client.Record{Value: fmt.Append(nil, n)}); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Admin().RollTopic(t.Context(), &v1.RollTopicRequest{Topic: "t"}); err != nil {
			t.Fatal(err)
		}
	}
}

func awaitTiering(
	t *testing.T, c *client.Client, cond func(*v1.GetTieringStatusResponse) bool,
) (st *v1.GetTieringStatusResponse) {
	t.Helper()
	testwait.NoError(t, "the tiering status is as expected", func() (err error) {
		if st, err = c.Admin().GetTieringStatus(t.Context(), &v1.GetTieringStatusRequest{}); err == nil && !cond(st) {
			err = fmt.Errorf("tiering status: %v", st)
		}
		return err
	})
	return st
}

// listByThrees returns the sealed segments.
func listByThrees(t *testing.T, c *client.Client) (out []*v1.Segment) {
	t.Helper()
	for page := (&v1.PageRequest{PageSize: 3}); ; {
		res, err := c.Admin().ListSegments(t.Context(), &v1.ListSegmentsRequest{Topic: "t", Page: page})
		if err != nil {
			t.Fatal(err)
		}
		for _, seg := range res.GetSegments() {
			if seg.GetState() == v1.Segment_SEALED {
				out = append(out, seg)
			}
		}
		if page.PageToken = res.GetNextPageToken(); page.PageToken == "" {
			return out
		}
	}
}

func fetchValues(t *testing.T, c *client.Client) (out string, _ error) {
	t.Helper()
	consumer, err := c.Consume("t", client.ConsumeConfig{ExitAtEnd: true, OnGap: func(client.Gap) {}})
	if err != nil {
		return "", err
	}
	for r, err := range consumer.Records(t.Context()) {
		if err != nil {
			return out, err
		}
		out += string(r.Value)
	}
	return out, nil
}
