package client

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// maxRangePages bounds the DescribeTopic calls of hasGroupPassedMerge.
const maxRangePages = 100

// abandonUncommitted rewinds to the last commit after other members have waited a whole session for
// one. That is enough to reassign a range, but not after a merge: the merged range is assigned only
// when both parents are committed, and two members that each wait for more records before
// committing deadlock. One of them then leaves the group until the group has passed the merge.
func (m *Member) abandonUncommitted(ctx context.Context, current *membership) {
	m.rewindPosition(current)
	if m.commits != m.stalledAt {
		m.stalledAt, m.stalls = m.commits, 0
	}
	if m.stalls++; m.stalls == 1 || rand.N(2) == 0 { // random, so that both members do not always leave together
		return
	}
	m.stalls = 0
	_ = m.Leave(ctx) // on failure the session expires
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

// hasGroupPassedMerge reports whether the group has no position left in a retired range, or has no
// members.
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
			if r.GetState() != malachiv1.Range_ACTIVE && slices.ContainsFunc(g.GetPositions(),
				func(p *malachiv1.GroupPositionInfo) bool { return p.GetRange() == r.GetId() }) {
				return false
			}
		}
		req.Page.PageToken = t.GetNextPageToken()
		if req.Page.GetPageToken() == "" {
			break
		}
	}
	return true
}
