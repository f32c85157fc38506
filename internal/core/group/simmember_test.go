package group

import (
	"errors"
	"fmt"
	"slices"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/internal/core/group/member"
	"github.com/malachilog/malachi/storage"
)

var errInjected = errors.New("injected failure")

// consumer is an application on top of the SDK's state machine. Its handler may
// panic, stop or hang, its flush may fail, and its calls may be lost or delayed.
type consumer struct {
	*member.State
	cfg  member.Config
	id   MemberID
	name string
	dead bool

	request      member.Request // of the Poll in flight
	response     *response      // to it; nil until a broker has served it
	aheadRequest member.Request
	ahead        *response // to it, or nil
	page         []fetched
	batching     bool
	gathered     []keyed

	exitsAtEnd bool
	accepted   *response       // the latest page
	owned      []storage.Slice // according to the last response

	concurrent bool
	running    []*member.Task
	backingOff []*member.Task

	buffer  []keyed                  // handled, and not durable yet
	next    map[storage.Position]int // what the application expects of each key
	revoked []storage.Slice          // according to the last response, unless a flush failed since
}

type fetched struct {
	keyed
	member.Item
}

type response struct {
	member.Page
	records []fetched
	gaps    []storage.Slice
	group   *Group // when it was served
}

func (w *world) readClock() member.Clock { return member.Clock{Monotonic: w.now, Wall: w.now} }

// drawFault is true about once in n times.
func (w *world) drawFault(label string, n int) bool {
	return !w.calm && rapid.IntRange(1, n).Draw(w.T, label) == n
}

func (w *world) encodeCursor(p Cursor) string {
	cursor := fmt.Sprint(len(w.cursors))
	w.cursors[cursor] = p
	return cursor
}

func (w *world) decodeMark(id MemberID, mark member.Mark) Cursor {
	p := w.cursors[mark.Cursor]
	p.Member, p.Positions = id, slices.Clone(p.Positions)
	for s, offset := range mark.Offsets {
		i, _ := p.FindOverlap(s)
		p.Positions[i].Offset = offset
	}
	return p
}

// applyCall reports whether the caller is still a member.
func (w *world) applyCall(kind Kind, id MemberID, worked []Commit) bool {
	err := w.apply(Change{Kind: kind, Member: id, Commits: worked, Generation: w.record.Generation})
	if err != nil && !errors.Is(err, ErrNoMember) {
		w.Fatal(err)
	}
	if err == nil && w.record.HasRevoked(id) {
		known := w.revocations[rapid.IntRange(0, 1).Draw(w.T, "broker")]
		r := known[id]
		w.now += r.Delay(w.record, w.now)
		known[id] = r
	}
	return err == nil
}

func (w *world) serveCommit(kind Kind, id MemberID, mark member.Mark) bool {
	return w.applyCall(kind, id, ListCommits(w.record, w.decodeMark(id, mark), w.log))
}

func (w *world) decodePoll(id MemberID, req member.Request) (read, worked Cursor) {
	read = w.decodeMark(id, member.Mark{Cursor: req.Cursor})
	if req.Commit.Cursor == "" {
		return read, read
	}
	return read, w.decodeMark(id, req.Commit)
}

// servePoll returns nil if the caller is no longer a member.
func (w *world) servePoll(id MemberID, req member.Request, budget int) *response {
	read, worked := w.decodePoll(id, req)
	if !w.applyCall(Heartbeat, id, PlanPoll(w.record, read, worked, w.log).Commits) {
		return nil
	}
	return w.readPage(w.record, read, worked, budget)
}

// serveLaggingPoll is servePoll at a broker whose state is outdated, but within its lease. It
// returns nil if no such broker could answer without a linearizable read or a commit.
func (w *world) serveLaggingPoll(id MemberID, req member.Request, budget int) *response {
	read, worked := w.decodePoll(id, req)
	for _, g := range w.past {
		ended, hasEnded := w.ended[g]
		isLeased := hasEnded && w.now-ended < ViewLease && g.AllowsCachedPoll(read)
		isMember := slices.ContainsFunc(g.Members, func(m Member) bool { return m.ID == id })
		if isLeased && isMember && len(PlanPoll(g, read, worked, w.log).Commits) == 0 {
			return w.readPage(g, read, worked, budget)
		}
	}
	return nil
}

// checkContinuation checks that the next poll needs no plan, if the last one says so.
func (w *world) checkContinuation(g *Group, last *PollPlan, next, worked Cursor) {
	if !last.CanContinue() {
		return
	}
	got, want := ContinuePoll(next), PlanPoll(g, next, worked, w.log)
	isSame := slices.Equal(got.Read.Positions, want.Read.Positions) && got.Read.Rotation == want.Read.Rotation
	if !isSame || !want.CanContinue() || want.NeedsNewCursor(next) {
		w.Fatalf("a poll continues with %+v, want %+v", got, want)
	}
}

func (w *world) readPage(g *Group, read, worked Cursor, budget int) *response {
	stand := PlanPoll(g, read, worked, w.log)
	f, out := stand.Read, &response{group: g}
	if stand.NeedsNewCursor(read) {
		budget = 0
	} else if out.gaps = w.skipLost(&f); len(out.gaps) > 0 {
		budget = 0
	}
	for range budget { // the ranges take turns
		for i := range f.Positions {
			p := &f.Positions[i]
			if r := w.log.ranges[p.Range.Seq]; budget > 0 && int(p.Offset) < len(r.records) {
				budget--
				p.Offset++
				item := member.Item{Slice: p.Slice, End: p.Offset}
				out.records = append(out.records, fetched{r.records[p.Offset-1], item})
			}
		}
	}
	f.Resolve(w.log)
	next := stand.Cursor(g, read.Member, f)
	if !stand.NeedsNewCursor(read) {
		w.checkContinuation(g, &stand, next, worked)
	}
	out.Page = member.Page{
		Cursor: w.encodeCursor(next), HasRecords: len(out.records) > 0,
		HasGaps: len(out.gaps) > 0, Last: budget > 0, Generation: g.Generation,
	}
	return out
}

// sendCall carries a request to a broker, and the response back.
func (w *world) sendCall(m *consumer, serve func() (isMember bool)) error {
	sent := w.readClock()
	if w.drawFault("delayed request", 6) {
		w.delayed = append(w.delayed, serve)
		return errInjected
	}
	isMember := serve()
	if w.drawFault("lost response", 8) {
		return errInjected
	}
	if !isMember {
		m.MarkLost(ErrNoMember)
		return ErrNoMember
	}
	if w.drawFault("slow response", 8) {
		w.now += 5 * second
	}
	m.revoked = nil
	var owned, releasable []storage.Slice
	suspects := map[storage.Slice]storage.Time{}
	for _, p := range w.record.Positions {
		if p.Owner == m.id {
			owned = append(owned, p.Slice)
		}
		if p.Owner == m.id && p.IsSuspect() {
			suspects[p.Slice] = p.RepeatedAt
		}
		if p.Owner == m.id && !p.Next.IsZero() {
			m.revoked = append(m.revoked, p.Slice)
		}
	}
	m.owned = owned
	if CanRelease(w.record, m.id, w.log) && !w.drawFault("older broker", 8) {
		releasable = m.revoked
	}
	m.Renew(sent, session, member.Assignment{
		Version: w.record.Version, Generation: w.record.Generation,
		Revoked: len(m.revoked) > 0, CommitWanted: IsCommitAwaited(w.record, m.id, w.log),
		Owned: owned, Releasable: releasable, Suspects: suspects,
	})
	return nil
}

func (w *world) sendHeartbeat(m *consumer) {
	_ = w.sendCall(m, func() bool { return w.applyCall(Heartbeat, m.id, nil) })
}

func (w *world) sendCommit(m *consumer) {
	req := m.BuildRequest()
	err := w.sendCall(m, func() bool { return w.serveCommit(Heartbeat, m.id, req.Commit) })
	m.EndCommit(w.readClock(), req, err)
}

// sendRelease also checks that the next owner repeats no record.
func (w *world) sendRelease(m *consumer) {
	req := m.BuildRelease()
	var releases []Release
	for _, r := range req.Releases {
		releases = append(releases, Release{r.Slice, w.decodeMark(m.id, r.Commit)})
	}
	err := w.sendCall(m, func() bool {
		commits := ListReleases(w.record, w.decodeMark(m.id, req.Commit), releases, req.Generation, w.log)
		isMember := w.applyCall(Heartbeat, m.id, commits)
		for key, n := range m.next {
			isReleased := slices.ContainsFunc(commits, func(c Commit) bool { return c.Idle && c.Slice.Holds(key) })
			if committed := w.log.before(w.record, key); isReleased && committed < n {
				w.Fatalf("key %x is released after %d of %d finished records", key, committed, n)
			}
		}
		return isMember
	})
	m.EndCommit(w.readClock(), req, err)
}

func (w *world) sendPoll(m *consumer) {
	req, budget := m.request, 9
	if w.drawFault("small page", 2) {
		budget = 2
	}
	// Such a poll renews no lease. A member that exits at the end never makes one.
	if !m.exitsAtEnd && w.drawFault("lagging broker", 2) {
		if m.response = w.serveLaggingPoll(m.id, req, budget); m.response != nil {
			return
		}
	}
	var out *response
	if w.sendCall(m, func() bool { out = w.servePoll(m.id, req, budget); return out != nil }) == nil {
		m.response = out
	}
	// The page's cursor can arrive even if the page does not.
	if out != nil && out.HasRecords && w.drawFault("read ahead", 2) {
		next := req
		next.Cursor = out.Cursor
		var page *response
		if w.sendCall(m, func() bool { page = w.servePoll(m.id, next, budget); return page != nil }) == nil {
			m.aheadRequest, m.ahead = next, page
		}
	}
}

// runSteps drives a member as the SDK does.
func (w *world) runSteps(m *consumer, steps int) {
	for ; steps > 0 && !m.dead; steps-- {
		switch m.Next(w.readClock()) {
		case member.Deliver:
			w.deliverRecord(m)
		case member.DeliverBatch:
			m.MarkDelivered(member.Item{})
			w.handleRecords(m, m.gathered...)
		case member.Poll:
			w.startPoll(m)
		case member.Release:
			w.sendRelease(m)
		case member.AwaitTasks:
			w.finishTask(m)
		case member.Wait:
			if !w.drawFault("slow task", 2) {
				w.finishTask(m)
			}
			w.awaitPage(m)
		case member.Flush:
			m.EndFlush(w.readClock(), w.flushBuffer(m))
		case member.Commit:
			w.sendCommit(m)
		case member.Heartbeat:
			w.sendHeartbeat(m)
		case member.Rewind, member.Abandon:
			if m.Rewind() || m.concurrent { // OnLost, or a drain after a failed release
				m.buffer = nil
				clear(m.next)
			}
		case member.Rejoin:
			m.dead = true
		case member.Stop:
			w.stopAtEnd(m)
		}
		for t := m.StartTask(); t != nil; t = m.StartTask() {
			m.running = append(m.running, t)
		}
	}
}

// stopAtEnd checks that the last page has covered every range that the member knows to be its own.
func (w *world) stopAtEnd(m *consumer) {
	then := m.accepted.group
	if !m.ConfirmEnd() {
		return
	}
	for _, p := range then.Positions {
		if p.Owner != m.id && slices.ContainsFunc(m.owned, p.Slice.Overlaps) {
			w.Fatalf("member %s stops without reading %v, which it got after its last page", m.id, p.Slice)
		}
	}
	w.serveCommit(Leave, m.id, m.BuildRequest().Commit)
	m.dead = true
}

func (w *world) startPoll(m *consumer) {
	ahead := m.ahead
	m.request, m.response, m.ahead = m.StartPoll(), nil, nil
	if ahead != nil && m.aheadRequest.Cursor == m.request.Cursor {
		m.request, m.response = m.aheadRequest, ahead
		return
	}
	w.sendPoll(m)
}

// finishTask ends a backoff, and the attempt of any running task.
func (w *world) finishTask(m *consumer) {
	if len(m.backingOff) > 0 && !w.drawFault("long backoff", 2) {
		m.RetryTask(m.backingOff[0])
		m.backingOff = m.backingOff[1:]
	}
	if len(m.running) == 0 {
		return
	}
	if !m.HoldsLease(w.readClock()) {
		w.sendHeartbeat(m)
		return
	}
	i := rapid.IntRange(0, len(m.running)-1).Draw(w.T, "task")
	task := m.running[i]
	r := task.Job.(keyed)
	m.running = slices.Delete(m.running, i, i+1)
	w.checkRecord(m, r)
	if w.drawFault("failed attempt", 5) {
		m.BackOffTask(task)
		m.backingOff = append(m.backingOff, task)
		return
	}
	m.next[r.key] = r.n + 1
	m.buffer = append(m.buffer, r)
	w.storeBuffer(m)
	m.FinishTask(task)
}

func (w *world) awaitPage(m *consumer) {
	if m.response == nil {
		w.sendPoll(m)
		return
	}
	for key := range w.owed {
		if holdsKey(m.response.gaps, key) {
			delete(w.owed, key)
		}
	}
	m.page, m.accepted = m.response.records, m.response
	m.response.Last = m.response.Last && m.exitsAtEnd
	m.AcceptPage(m.request, m.response.Page)
}

func holdsKey(in []storage.Slice, key storage.Position) bool {
	return slices.ContainsFunc(in, func(s storage.Slice) bool { return s.Holds(key) })
}

func (w *world) checkOwner(m *consumer, r keyed) {
	if !slices.ContainsFunc(w.record.Positions, func(p Position) bool {
		return p.Slice.Holds(r.key) && p.Owner == m.id
	}) {
		w.Fatalf("member %s works on %+v, which it does not own: %+v", m.id, r, w.record.Positions)
	}
}

// checkRecord checks that the member may work on r, and that r is the next record of its key.
func (w *world) checkRecord(m *consumer, r keyed) {
	w.checkOwner(m, r)
	want := max(m.next[r.key], w.log.before(w.record, r.key))
	for _, o := range m.gathered {
		if o.key == r.key {
			want = o.n + 1
		}
	}
	switch {
	case w.owed[r.key]:
		w.Fatalf("%+v follows lost records, and no gap was reported", r)
	case r.n != want:
		w.Fatalf("member %s got %+v, want record %d of that key", m.id, r, want)
	}
}

func (w *world) deliverRecord(m *consumer) {
	if len(m.page) == 0 {
		m.FinishPage()
		return
	}
	r := m.page[0]
	m.page = m.page[1:]
	if m.concurrent {
		m.MarkDelivered(r.Item)
		m.Detach(&member.Task{Key: fmt.Append(nil, r.key), Job: r.keyed})
		return
	}
	m.gathered = m.gathered[:m.Gathered()]
	w.checkRecord(m, r.keyed)
	if holdsKey(m.revoked, r.key) && (!m.cfg.Manual || m.cfg.CanFlush) {
		w.Fatalf("member %s got %+v after it learned that the range is revoked", m.id, r)
	}
	if m.batching {
		m.gathered = append(m.gathered, r.keyed)
		m.Gather(r.Item, w.readClock(), member.BatchLimits{Items: 4, Wait: 3 * second})
		return
	}
	m.MarkDelivered(r.Item)
	w.handleRecords(m, r.keyed)
}

// handleRecords is the application's handler, for one record or a batch.
func (w *world) handleRecords(m *consumer, records ...keyed) {
	for _, r := range records {
		w.checkOwner(m, r)
	}
	switch {
	case w.drawFault("panic", 10):
		m.EndDelivery(member.Failed)
		w.commitExplicitly(m) // deferred by the application
		m.Resume(1)
	case w.drawFault("stop", 10):
		m.EndDelivery(member.Failed)
		m.Resume(1)
	case w.drawFault("hang", 20):
		w.now += 20 * second
		if m.ExpireWork(w.readClock(), errInjected) {
			w.serveCommit(Leave, m.id, m.BuildRequest().Commit)
		}
		fallthrough
	default:
		for _, r := range records {
			m.next[r.key] = r.n + 1
		}
		m.buffer = append(m.buffer, records...)
		if !m.cfg.CanFlush && !m.cfg.Manual {
			w.storeBuffer(m)
		}
		if w.drawFault("commit", 5) {
			w.commitExplicitly(m)
		}
		m.EndDelivery(member.Finished)
	}
	if m.cfg.Manual && w.drawFault("abandon", 30) {
		m.Resume(1)
	}
}

func (w *world) commitExplicitly(m *consumer) {
	if m.HoldsLease(w.readClock()) && w.flushBuffer(m) == nil {
		m.Acknowledge()
		w.sendCommit(m)
	}
}

func (w *world) flushBuffer(m *consumer) error {
	if m.cfg.CanFlush && w.drawFault("failed flush", 3) {
		m.revoked = nil
		return errInjected
	}
	for _, r := range m.buffer {
		w.checkOwner(m, r)
	}
	w.storeBuffer(m)
	return nil
}

func (w *world) storeBuffer(m *consumer) {
	for _, r := range m.buffer {
		if r.n == w.durable[r.key] {
			w.durable[r.key]++
		}
	}
	m.buffer = nil
}
