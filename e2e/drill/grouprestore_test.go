package drill

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/internal/testwait"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/frontier"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// groupProgress holds the records that a group has processed and the ranges with reported gaps.
type groupProgress struct {
	mu   sync.Mutex
	got  map[entry]int
	lost map[string]int
}

// work processes the given number of records as a group member; 0 means all.
func (w *groupProgress) work(c *cluster, group string, most int) {
	m, err := c.client().ConsumeGroup(topic, group, client.GroupConfig{
		ExitAtEnd: true, MaxRecords: 7, OnGap: func(g client.Gap) {
			w.mu.Lock()
			defer w.mu.Unlock()
			if !g.Lost {
				c.t.Errorf("group %s: %+v", group, g)
			}
			w.lost[g.Range]++
		},
	})
	if err != nil {
		c.t.Error(err)
		return
	}
	ctx, cancel := context.WithTimeout(c.t.Context(), testwait.Limit)
	defer cancel()
	n := 0
	for r, err := range m.Records(ctx) {
		if err != nil {
			c.t.Errorf("group %s: %v", group, err)
			return
		}
		if n++; most > 0 && n > most { // this record stays unprocessed
			break
		}
		value, err := strconv.Atoi(string(r.Value))
		if err != nil {
			c.t.Error(err)
			return
		}
		w.mu.Lock()
		w.got[entry{string(r.Key), value}]++
		w.mu.Unlock()
	}
	if err := m.Leave(ctx); err != nil {
		c.t.Errorf("group %s: %v", group, err)
	}
}

// recorded reports whether the bucket holds a group's position, as far as a restore can tell.
func (c *cluster) recorded(url, group string) bool {
	c.t.Helper()
	now, err := c.client().Groups().DescribeGroup(c.t.Context(), &v1.DescribeGroupRequest{Topic: topic, Group: group})
	if err != nil {
		c.t.Fatal(err)
	}
	b, err := bucketurl.Open(c.t.Context(), url)
	if err != nil {
		c.t.Fatal(err)
	}
	defer func() { _ = b.Close() }()
	segments := testcluster.Call(c.t, c.client().Admin().ListSegments, &v1.ListSegmentsRequest{Topic: topic})
	openBase := map[string]uint64{}
	for _, seg := range segments.GetSegments() {
		if seg.GetState() == v1.Segment_OPEN {
			openBase[seg.GetRange()] = seg.GetBase()
		}
	}
	said := false
	err = objectstore.Each(c.t.Context(), b, "", func(o objectstore.Info) error {
		id, err := storage.ParseClusterID(strings.Split(o.Key, "/")[0])
		if err != nil || !strings.HasPrefix(o.Key, manifest.GroupsPrefix(id)) {
			return nil
		}
		r, err := manifest.ParseKey(id, o.Key)
		if err != nil {
			return err
		}
		g, _, err := manifest.NewestGroups(c.t.Context(), b, id, r.Topic)
		if err != nil {
			return err
		}
		said = slices.ContainsFunc(g.Groups, func(p manifest.GroupPosition) bool {
			return p.Name == group && slices.EqualFunc(p.Frontier.Positions, now.GetPositions(),
				func(saved frontier.Position, at *v1.GroupPositionInfo) bool {
					base, open := openBase[at.GetRange()]
					return saved.Range.String() == at.GetRange() && (uint64(saved.Offset) == at.GetOffset() ||
						open && min(uint64(saved.Offset), at.GetOffset()) > base)
				})
		})
		return nil
	})
	if err != nil {
		c.t.Fatal(err)
	}
	return said
}

// One group reads half of a split topic and another all of it. The cluster is then lost, with
// records not yet uploaded. After a restore, no processed record is redelivered and no restored
// record is skipped. The group that had read lost records gets one gap per range.
func TestGroupsResumeAfterRestore(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-G5", "INV-G10", "INV-C12")
	place := func() string { return "dir:" + t.TempDir() }
	one := func(url string) *cluster {
		c := newCluster(t, 1)
		c.nodes[0].Bucket = url
		c.Start()
		return c
	}
	write := func(c *cluster, from, to int) {
		s := c.client()
		for n := from; n < to; n++ {
			for k := range 8 {
				if err := s.Produce(t.Context(), topic, client.Record{
					Key: fmt.Appendf(nil, "key-%d", k), Value: strconv.AppendInt(nil, int64(n), 10),
				}); err != nil {
					t.Fatal(err)
				}
			}
		}
	}
	half := &groupProgress{got: map[entry]int{}, lost: map[string]int{}}
	all := &groupProgress{got: map[entry]int{}, lost: map[string]int{}}

	url := place()
	c := one(url)
	c.create(1)
	write(c, 0, 5)
	c.replace(c.ranges()[0])
	write(c, 5, 10)
	half.work(c, "half", 40)
	c.flush()
	write(c, 10, 12)
	c.replace(c.ranges()[0]) // the other range stays open, with records that are not uploaded
	write(c, 12, 13)
	all.work(c, "all", 0)
	if len(half.got) != 40 || len(all.got) != 8*13 || len(half.lost)+len(all.lost) > 0 {
		t.Fatalf("%d and %d records, %v, %v", len(half.got), len(all.got), half.lost, all.lost)
	}
	testwait.Until(t, "the bucket knows where the groups are", func() bool {
		return c.recorded(url, "all") && c.recorded(url, "half")
	})
	c.nodes[0].Kill()

	n := one(place())
	admin := n.client().Admin()
	plan, err := admin.PlanRestore(t.Context(), &v1.PlanRestoreRequest{From: url})
	if err != nil || len(plan.GetTopics()) != 1 || plan.GetTopics()[0].GetGroups() != 2 {
		t.Fatal(plan, err)
	}
	done, err := admin.RestoreTopic(t.Context(), &v1.RestoreTopicRequest{
		From: url, Cluster: plan.GetCluster(), Uid: plan.GetTopics()[0].GetUid(),
	})
	if err != nil || done.GetTopic().GetGroups() != 2 || done.GetTopic().GetNote() != "" {
		t.Fatal(done, err)
	}
	came, err := n.read(n.nodes[0], 100)
	if err != nil || len(came) < 80 || len(came) >= 8*13 {
		t.Fatalf("restored %d records, %v", len(came), err)
	}
	write(n, 100, 103)
	want := maps.Clone(all.got)
	behind, err := n.client().Groups().DescribeGroup(t.Context(), &v1.DescribeGroupRequest{Topic: topic, Group: "all"})
	if err != nil || behind.GetLag() != 8*3 || behind.GetLagMs() == 0 {
		t.Errorf("before it reads: %v, %v", behind, err)
	}
	half.work(n, "half", 0)
	var members sync.WaitGroup
	for range 2 {
		members.Go(func() { all.work(n, "all", 0) })
	}
	members.Wait()
	all.work(n, "all", 0) // records released to a member that had already left
	for k := range 8 {
		for v := 100; v < 103; v++ {
			e := entry{fmt.Sprintf("key-%d", k), v}
			came, want[e] = append(came, e), 1
		}
	}
	back := map[entry]int{}
	for _, e := range came {
		back[e] = 1
	}
	if !maps.Equal(half.got, back) {
		t.Errorf("half: processed %v of %v", half.got, back)
	}
	if !maps.Equal(all.got, want) {
		t.Errorf("all: processed %v, want %v", all.got, want)
	}
	if len(half.lost) > 0 || len(all.lost) == 0 {
		t.Errorf("reported %v and %v", half.lost, all.lost)
	}
	for r, times := range all.lost {
		if times > 1 {
			t.Errorf("the loss in range %s was reported %d times", r, times)
		}
	}
}
