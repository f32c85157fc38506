package client

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// maxRangePages bounds how many pages of a topic's ranges are read to find out whether the group has moved on.
const maxRangePages = 100

// abandonUncommitted goes back to what is committed, because others have waited for a session until this program commits. That is enough where a range is to go to another member.
// Not so after a merge: the new range has one reader, who must have worked off both halves, and two members that wait for more records before they commit get none.
// Then one of them leaves its half to the other one until the group has come past it.
func (m *Member) abandonUncommitted(ctx context.Context, current *membership) {
	m.rewindPosition(current)
	if m.commits != m.stalledAt {
		m.stalledAt, m.stalls = m.commits, 0
	}
	if m.stalls++; m.stalls == 1 || rand.N(2) == 0 { // by chance, so that not both step aside each time
		return
	}
	m.stalls = 0
	_ = m.Leave(ctx) // if it fails, the session ends
	for last := time.Now().Add(10 * m.cfg.Session); time.Now().Before(last) && ctx.Err() == nil; {
		select {
		case <-time.After(m.cfg.Session/8 + rand.N(m.cfg.Session/8)):
		case <-ctx.Done():
		}
		if m.hasGroupPassedMerge(ctx) {
			return
		}
	}
}

// hasGroupPassedMerge reports whether the group has nothing more to do in ranges that others have followed, or nobody who does it.
func (m *Member) hasGroupPassedMerge(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, m.client.cfg.RequestTimeout)
	defer cancel()
	g, err := m.describeGroup(ctx)
	if err != nil {
		return false
	}
	if len(g.GetMembers()) == 0 {
		return true
	}
	req := &malachiv1.DescribeTopicRequest{Name: m.reader.topic, Page: &malachiv1.PageRequest{PageSize: 1000}}
	for range maxRangePages {
		t, err := m.client.admin.DescribeTopic(ctx, req)
		if err != nil {
			return false
		}
		for _, r := range t.GetRanges() {
			if r.GetState() != malachiv1.Range_ACTIVE && slices.ContainsFunc(g.GetPositions(), func(p *malachiv1.GroupPositionInfo) bool { return p.GetRange() == r.GetId() }) {
				return false
			}
		}
		if req.Page.PageToken = t.GetNextPageToken(); req.Page.GetPageToken() == "" {
			break
		}
	}
	return true
}
