package scenarios

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/storage"
)

// These tests read as a client without an SDK does.

const polledRanges = 8

func rangeOfKey(key string) int { return int(storage.PositionOfKey([]byte(key)) >> 61) }

// writeBacklog creates a topic of polledRanges ranges, and writes one batch of so many records to
// each of the first ones. The value of a record is its range and its number there.
func (f *fixture) writeBacklog(counts ...int) {
	f.createTopic(topic, polledRanges, "")
	for r, count := range counts {
		key := "k"
		for rangeOfKey(key) != r {
			key += "k"
		}
		records := make([]client.Record, count)
		for n := range records {
			records[n] = client.Record{Key: []byte(key), Value: fmt.Appendf(nil, "%d:%d", r, n)}
		}
		f.must(f.Client.Produce(f.ctx, topic, records...))
	}
}

// poller is a plain Poll loop behind a load balancer.
type poller struct {
	*fixture
	request *v1.PollRequest
	calls   int
}

func (f *fixture) newPoller(maxRecords int32) *poller {
	return &poller{fixture: f, request: &v1.PollRequest{
		Topic: topic, Group: "g", MaxRecords: maxRecords, Encoding: v1.Encoding_TEXT,
	}}
}

func (p *poller) tryPoll() ([]*v1.FetchedRecord, error) {
	p.calls++
	groups := malachiv1connect.NewGroupServiceClient(p.connectTo(p.Brokers()[p.calls%len(p.Brokers())]))
	resp, err := groups.Poll(p.within(callTimeout), p.request)
	p.request.Member, p.request.Cursor = resp.GetMember(), resp.GetPage().GetCursor()
	return resp.GetPage().GetRecords(), err
}

// poll returns the next page, after joining if necessary.
func (p *poller) poll() []*v1.FetchedRecord {
	joins := p.request.GetMember() == ""
	records, err := p.tryPoll()
	p.must(err)
	if joins {
		return p.poll()
	}
	return records
}

func (f *fixture) describePolled() *v1.DescribeGroupResponse {
	return call(f, f.Client.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: topic, Group: "g"})
}

func countByRange(records []*v1.FetchedRecord) (counts [polledRanges]int) {
	for _, r := range records {
		counts[rangeOfKey(r.GetKey().GetText())]++
	}
	return counts
}

func TestPlainPollLoopCommitsWithASlowHandler(t *testing.T) {
	for _, c := range []struct {
		perRecord         time.Duration
		records, repeated int
	}{
		{4 * time.Millisecond, 1200, 0},
		{600 * time.Millisecond, 12, 10}, // even the first page is too large
	} {
		simulate(t, setup{}, func(f *fixture) {
			f.writeBacklog(c.records)
			p, handled := f.newPoller(0), 0
			p.request.SessionMs = 3000
			for handled == 0 || f.describePolled().GetLag() > 0 {
				records, err := p.tryPoll()
				if err != nil && !strings.Contains(err.Error(), "lower `max_records`, raise `session_ms`") {
					f.t.Fatalf("got %v, want only evictions that name the remedies", err)
				}
				handled += len(records)
				if handled > c.records+c.repeated {
					f.t.Fatalf("%+v: handled %d records, want at most %d", c, handled, c.records+c.repeated)
				}
				f.Sleep(time.Duration(len(records)) * c.perRecord)
			}
		})
	}
}

func TestRunsOfOnePageInheritThePageSize(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.writeBacklog(2110)
		var sizes []int
		for _, end := range []string{"leave", "commit", "commit", "commit", "empty", "commit", "crash", "leave"} {
			p := f.newPoller(0)
			p.request.Name = "job"
			sizes = append(sizes, len(p.poll()))
			member, cursor := p.request.GetMember(), p.request.GetCursor()
			switch end {
			case "empty":
				f.must(f.Client.Produce(f.ctx, topic, slices.Repeat([]client.Record{{Value: []byte("v")}}, 3000)...))
			case "leave":
				call(
					f,
					f.Client.Groups().Leave,
					&v1.LeaveRequest{Topic: topic, Group: "g", Member: member, Cursor: cursor},
				)
			case "commit":
				req := &v1.CommitRequest{Topic: topic, Group: "g", Member: member, Cursor: cursor}
				call(f, f.Client.Groups().Commit, req)
			}
		}
		if want := []int{10, 100, 1000, 1000, 0, 1000, 1000, 1}; !slices.Equal(sizes, want) {
			f.t.Errorf("got pages of %v records, want %v", sizes, want)
		}
	})
}

func TestRangesWithABacklogShareAPage(t *testing.T) {
	inv.Covers(t, "INV-N5")
	simulate(t, setup{}, func(f *fixture) {
		f.writeBacklog(500, 500, 4, 500, 500)
		p := f.newPoller(80)
		var next [polledRanges]int
		check := func(what string, want [polledRanges]int) {
			records := p.poll()
			if got := countByRange(records); got != want {
				f.t.Errorf("%s has %v records of each range, want %v", what, got, want)
			}
			for _, record := range records {
				r := rangeOfKey(record.GetKey().GetText())
				if got, want := record.GetValue().GetText(), fmt.Sprintf("%d:%d", r, next[r]); got != want {
					f.t.Fatalf("%s: got record %s, want %s", what, got, want)
				}
				next[r]++
			}
		}
		check("the first page", [polledRanges]int{19, 19, 4, 19, 19})
		check("a fast member's page", [polledRanges]int{1: 80})
		f.Sleep(2 * time.Second)
		check("a slow member's page", [polledRanges]int{20, 20, 0, 20, 20})
		p.request.ShareRanges = true
		check("a concurrent member's page", [polledRanges]int{20, 20, 0, 20, 20})
	})
}

// Small shares of many ranges would download each chunk many times.
func TestRangesInTheBucketFillPagesInTurn(t *testing.T) {
	simulate(t, tiered, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{LocalRetentionMaxAge: maxAge(0)})
		f.writeBacklog(200, 200, 200)
		f.awaitEviction()
		p := f.newPoller(80)
		p.request.ShareRanges = true
		for _, want := range [][polledRanges]int{{0: 80}, {1: 80}, {2: 80}, {0: 80}} {
			if got := countByRange(p.poll()); got != want {
				f.t.Errorf("a page has %v records of each range, want %v", got, want)
			}
		}
	})
}

func TestShortRunsAdvanceEveryRange(t *testing.T) {
	inv.Covers(t, "INV-N5")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		const runs = 60
		f.writeBacklog(slices.Repeat([]int{runs}, polledRanges)...)
		from := client.Earliest()
		for reader, readOne := range map[string]func() client.Record{
			"a group": func() client.Record {
				member, err := f.Client.ConsumeGroup(topic, "g", client.GroupConfig{})
				f.must(err)
				defer func() { f.must(member.Leave(f.ctx)) }()
				for record, err := range member.Records(f.ctx) {
					f.must(err)
					f.must(member.Commit(f.ctx))
					return record
				}
				return client.Record{}
			},
			"a cursor": func() client.Record {
				consumer, err := f.Client.Consume(topic, client.ConsumeConfig{From: from})
				f.must(err)
				for record, err := range consumer.Records(f.ctx) {
					f.must(err)
					from = client.Cursor(consumer.Cursor())
					return record
				}
				return client.Record{}
			},
		} {
			read := map[int]bool{}
			for range runs {
				read[rangeOfKey(string(readOne().Key))] = true
			}
			if len(read) != polledRanges {
				f.t.Errorf(
					"%s has read the ranges %v, want all %d",
					reader,
					slices.Sorted(maps.Keys(read)),
					polledRanges,
				)
			}
		}
	})
}

func TestGroupSkipsOnlyTheNamedRecord(t *testing.T) {
	inv.Covers(t, "INV-G3")
	simulate(t, setup{}, func(f *fixture) {
		f.writeBacklog(3, 3)
		ids := map[string]string{}
		for _, r := range f.newPoller(100).poll() {
			ids[r.GetValue().GetText()] = r.GetId()
		}
		for _, c := range []struct {
			name, skip string
			force      bool
			want       string // part of the error
		}{
			{"a later record", ids["1:1"], true, "is number 2 of the uncommitted records"},
			{"a range", f.describePolled().GetPositions()[1].GetRange(), true, "only with `dry_run`"},
			{"a range with an owner", ids["1:0"], false, "has members"},
			{"the first record", ids["1:0"], true, "<nil>"},
			{"a retry", ids["1:0"], true, "may already be committed or skipped"},
		} {
			_, err := f.Client.Groups().ResetGroup(f.within(callTimeout), &v1.ResetGroupRequest{
				Topic: topic, Group: "g", To: &v1.ResetGroupRequest_Skip{Skip: c.skip}, Force: c.force,
			})
			if !strings.Contains(fmt.Sprint(err), c.want) {
				f.t.Fatalf("%s: got %v, want %q", c.name, err, c.want)
			}
		}
		for _, r := range f.newPoller(100).poll() {
			delete(ids, r.GetValue().GetText())
		}
		if got := slices.Collect(maps.Keys(ids)); !slices.Equal(got, []string{"1:0"}) {
			f.t.Errorf("the group has skipped %v, want only 1:0", got)
		}
	})
}

func TestAdviceForIdleMembersGivesEachARange(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		for range 3 {
			f.newPoller(0).poll()
		}
		const want = "`malachi topic update t --ranges 4`"
		if got := f.describePolled().GetIdleAdvice(); !strings.Contains(got, want) {
			f.t.Errorf("got the advice %q, want %s", got, want)
		}
		f.setRanges(topic, 4)
		f.until("the advice ends", func() bool { return f.describePolled().GetIdleAdvice() == "" })
	})
}
