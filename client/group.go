package client

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect/v2"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group/member"
	"github.com/malachilog/malachi/storage"
)

// Causes that GroupConfig.OnLost receives, besides the errors of brokers.
var (
	// ErrWorkTimeout: the member left its group because the application
	// exceeded GroupConfig.WorkTimeout. It is an *Error of reason MEMBER_GONE.
	ErrWorkTimeout error = &Error{
		Op: "consume", Code: connect.CodeFailedPrecondition, Reason: malachiv1.Reason_MEMBER_GONE,
		Message: "processing took longer than the work timeout, so the member left its group",
	}
	// ErrRewound: the member returned to its last commit, because a loop was
	// started again, its output has failed, or other members waited a whole session
	// for a commit.
	ErrRewound = errors.New("the member returned to its last commit")
)

// GroupConfig configures a member of a consumer group. The zero value is valid.
type GroupConfig struct {
	// From is the start position of a new group. An existing group ignores it.
	From Start
	// Name is the member's static identity, like Kafka's group.instance.id. A restarted member with
	// the same name gets its ranges back immediately, and replaces a running member of that name.
	// The default is a unique name.
	Name string
	// Session is the session timeout, after which an unreachable member's ranges are reassigned:
	// 1 s to 10 min, default 30 s.
	Session time.Duration
	// WorkTimeout limits how long the loop may spend on one record or one call of
	// BeforeCommit. After that the member leaves, so that others get its ranges,
	// and rejoins when the loop continues. 0 means no limit.
	WorkTimeout time.Duration
	// Commit selects automatic or manual commits.
	Commit CommitMode
	// CommitEvery is the interval of automatic commits; 0 means 1 s. A rebalance
	// causes an earlier commit. After a crash, uncommitted records are redelivered.
	CommitEvery time.Duration
	// BeforeCommit, if not nil, flushes the application's buffered output. It runs
	// on the loop's goroutine when a commit is due, and only while the member owns
	// its ranges. After an error the records stay uncommitted, and it is retried.
	// ErrRecordFailed from Client.Flush is final instead: the member returns to its
	// last commit, and the loop ends with that error.
	// With CommitExplicit it runs only for a rebalance, and may call Member.Commit.
	BeforeCommit func() error
	// OnLost, if not nil, must discard the application's buffered output: the
	// uncommitted records are redelivered, and another member may already have
	// processed newer ones. It runs on the goroutine of the loop or of Leave,
	// before any further record. The cause is ErrWorkTimeout, ErrRewound, or the
	// *Error that ended the membership. If OnLost is nil, a lost membership is a
	// warning in Config.Logger.
	OnLost func(cause error)
	// OnAssign, if not nil, is called on the loop's goroutine when the member's assignment changes.
	OnAssign func(Assigned)

	// As in ConsumeConfig.
	MaxRecords int
	MaxBytes   int
	IDs        bool
	FailOnGap  bool
	OnGap      func(Gap)
	// ExitAtEnd ends the iteration when the member has read everything in its
	// ranges that was acknowledged before the iteration began. A member without
	// ranges waits until it gets some, or until the group has committed that far.
	ExitAtEnd bool
	// Until is ExitAtEnd with another end, such as At a time. The zero value is no end.
	Until Start
}

// CommitMode says when records are committed.
type CommitMode int

const (
	// CommitAuto commits processed records periodically. A record is processed
	// when the loop asks for the next one and its context has not ended.
	CommitAuto CommitMode = iota
	// CommitExplicit commits when Member.Commit is called. A rebalance needs a commit,
	// so it calls GroupConfig.BeforeCommit and commits. Without BeforeCommit it waits
	// for up to a session; then the uncommitted records are redelivered.
	CommitExplicit
)

// Assigned summarizes a member's assignment.
type Assigned struct {
	// Ranges counts the ranges that the member owns, and Coming those that it gets once other
	// members release them. Members is the size of the group; members in excess of the topic's
	// ranges are idle.
	Ranges, Coming, Members int
}

// Member consumes a topic as part of a consumer group, in which each range has one owner at a time.
// Only Stop is safe for concurrent use.
type Member struct {
	client *Client
	group  string
	name   string // never empty, so that a retried join replaces the first attempt
	cfg    GroupConfig
	reader *Consumer // holds the topic, the start, the end and the page settings

	current      atomic.Pointer[membership]
	assigned     Assigned // as last reported to OnAssign
	lossReported bool     // of the current membership
	processing   bool     // Process is running
	concurrent   bool     // Handle is running with workers
	dropped      bool     // the last delivered records can no longer be committed

	clears uint64 // of the client's failures, when the member last held no unflushed record

	stop    func()
	stopped <-chan struct{}

	commits   int // explicit commits so far
	stalledAt int // their number when abandonUncommitted last ran
	stalls    int // how often in a row
}

// ConsumeGroup prepares a member; it does no I/O. Errors wrap ErrInvalid or ErrTooLarge.
func (c *Client) ConsumeGroup(topicName, group string, cfg GroupConfig) (*Member, error) {
	reader, err := c.Consume(topicName, ConsumeConfig{
		From: cfg.From, Until: cfg.Until, ExitAtEnd: cfg.ExitAtEnd, MaxRecords: cfg.MaxRecords, MaxBytes: cfg.MaxBytes,
		IDs: cfg.IDs, FailOnGap: cfg.FailOnGap, OnGap: cfg.OnGap,
	})
	switch {
	case err != nil:
		return nil, err
	case cfg.From.isOffset():
		return nil, fmt.Errorf("group %s: a member cannot start at an offset of one partition: %w", group, ErrInvalid)
	case cfg.Session != 0 && (cfg.Session < time.Second || cfg.Session > 10*time.Minute):
		return nil, fmt.Errorf("group %s: Session is %v, want 1s to 10m: %w", group, cfg.Session, storage.ErrInvalid)
	case cfg.CommitEvery < 0 || cfg.Commit < CommitAuto || cfg.Commit > CommitExplicit:
		return nil, fmt.Errorf("group %s: CommitEvery is %v and Commit %d: %w",
			group, cfg.CommitEvery, cfg.Commit, storage.ErrInvalid)
	case cfg.WorkTimeout < 0:
		return nil, fmt.Errorf("group %s: WorkTimeout is %v, want 0 or more: %w", group, cfg.WorkTimeout, ErrInvalid)
	}
	if cfg.CommitEvery == 0 {
		cfg.CommitEvery = time.Second
	}
	if cfg.Session == 0 {
		cfg.Session = 30 * time.Second
	}
	m := &Member{client: c, group: group, name: cfg.Name, cfg: cfg, reader: reader}
	stopped := make(chan struct{})
	m.stop, m.stopped = sync.OnceFunc(func() { close(stopped) }), stopped
	m.resetMembership()
	if m.name == "" {
		host, _ := os.Hostname() // only for display, so it may be empty
		m.name = fmt.Sprintf("%.200s-%s", host, rand.Text()[:8])
	}
	return m, nil
}

// GroupReset holds the options of ResetGroup.
type GroupReset struct {
	To Start
	// Force removes the group's members, which then rejoin. Without it, a group with members is not
	// reset.
	Force bool
	// DryRun returns the result without changing the group.
	DryRun bool
}

// ResetGroup sets a consumer group's position, and creates the group if necessary. It returns the
// new position and lag. AtOffset changes only that partition, and creates a Kafka group.
func (c *Client) ResetGroup(
	ctx context.Context, topicName, group string, r GroupReset,
) (*malachiv1.ResetGroupResponse, error) {
	at, err := c.Consume(topicName, ConsumeConfig{From: r.To})
	if err != nil {
		return nil, err
	}
	req := &malachiv1.ResetGroupRequest{Topic: topicName, Group: group, Force: r.Force, DryRun: r.DryRun}
	if at.start != nil {
		req.To, err = &malachiv1.ResetGroupRequest_Start{Start: at.start}, c.discoverBrokers(ctx, topicName)
	} else {
		err = at.resolveStart(ctx, c.cfg.RequestTimeout)
		req.To = &malachiv1.ResetGroupRequest_Cursor{Cursor: at.cursor}
	}
	if err != nil {
		return nil, err
	}
	resp, err := c.groups.ResetGroup(ctx, req)
	if err != nil {
		return nil, AsError("reset group", err)
	}
	return resp, nil
}

// Records joins the group and yields records until ctx ends. Records and errors
// behave as in Consumer.Records.
//
// Delivery is at least once. A record is redelivered, here or to another member,
// if the loop breaks, returns, panics or is cancelled while handling it, or if
// the member loses its ranges before the record is committed. Records may be
// called again: it resumes after the last processed record, or with CommitExplicit
// after the last commit. Call Leave when done.
func (m *Member) Records(ctx context.Context) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		loop := groupLoop{Member: m}
		loop.process = func(ctx context.Context, _ *membership, p *pageReader) (member.Outcome, error) {
			return yieldOnce(ctx, yield, p.record, p.err)
		}
		if err := loop.run(ctx); err != nil {
			yield(Record{}, err)
		}
	}
}

// BatchConfig limits the batches of Member.Batches. The zero value is valid.
type BatchConfig struct {
	// MaxRecords is the size of a full batch. The default is 500.
	MaxRecords int
	// MaxWait is how long a batch waits for more records after its first. The default is 1 s.
	MaxWait time.Duration
}

// Batches is like Records, but yields slices of records, which are never empty.
// A batch is yielded when it is full or has waited long enough, and earlier if a
// rebalance needs a commit. It is processed or redelivered as a whole. With
// CommitAuto, each is committed as soon as the loop's body has finished with it.
func (m *Member) Batches(ctx context.Context, cfg BatchConfig) iter.Seq2[[]Record, error] {
	return func(yield func([]Record, error) bool) {
		if cfg.MaxRecords < 0 || cfg.MaxWait < 0 {
			yield(nil, fmt.Errorf("group %s: a limit of BatchConfig is negative: %w", m.group, ErrInvalid))
			return
		}
		loop := groupLoop{Member: m, limits: member.BatchLimits{
			Items: cmp.Or(cfg.MaxRecords, 500), Wait: storage.Time(cmp.Or(cfg.MaxWait, time.Second)),
		}}
		loop.processBatch = func(ctx context.Context, _ *membership, batch []Record) (member.Outcome, error) {
			return yieldOnce(ctx, yield, batch, nil)
		}
		loop.reportDamage = func(damage error) error {
			if yield(nil, damage) {
				return nil
			}
			return errLoopDone
		}
		if err := loop.run(ctx); err != nil {
			yield(nil, err)
		}
	}
}

// Stop ends the member's loop without an error, after the current record or
// batch, and makes later loops end immediately. Unlike a cancellation, it does
// not interrupt the handler, so a Leave after it repeats no record. It may be
// called from any goroutine.
func (m *Member) Stop() { m.stop() }

// Commit commits the records yielded so far and returns when the group has recorded them. Inside
// the loop that includes the latest record. After the loop, the record at which it stopped is left
// out. An error of reason MEMBER_GONE means that the member has lost its ranges and the records are
// redelivered.
func (m *Member) Commit(ctx context.Context) error { return m.commit(ctx, (*member.State).Acknowledge) }

// CommitFinished is Commit for the records whose loop body has run to its end. It leaves out the
// current record or batch, and the one at which the loop stopped, so use it after a failure.
func (m *Member) CommitFinished(ctx context.Context) error {
	return m.commit(ctx, (*member.State).MarkFlushed)
}

func (m *Member) commit(ctx context.Context, include func(*member.State)) error {
	if m.concurrent {
		return fmt.Errorf("group %s: a concurrent Handle commits by itself, so do not call Commit: %w",
			m.group, ErrInvalid)
	}
	if m.processing {
		return fmt.Errorf("group %s: Process commits each batch with its output, so do not call Commit: %w",
			m.group, ErrInvalid)
	}
	current := m.current.Load()
	if err := queryState(current, (*member.State).Lost); err != nil {
		return err
	}
	if m.dropped {
		return &Error{Op: "commit", Code: connect.CodeFailedPrecondition, Reason: malachiv1.Reason_MEMBER_GONE,
			Message: "the member has left the group: its uncommitted records are redelivered"}
	}
	if queryState(current, (*member.State).ID) == "" {
		return nil
	}
	if m.cfg.Commit == CommitAuto {
		if err := m.flushIfOwner(ctx, current); err != nil {
			return err
		}
	}
	m.commits++
	current.updateState(include)
	return current.sendCommit(ctx)
}

// Leave ends the membership after the loop, so that other members get its ranges
// immediately. With CommitAuto it commits the processed records first. If no broker
// responds, it fails after the session timeout, or Config.RequestTimeout if that
// is longer. The uncommitted records are then redelivered.
func (m *Member) Leave(ctx context.Context) error {
	current := m.current.Load()
	if queryState(current, (*member.State).ID) == "" {
		return nil
	}
	defer m.resetMembership() // the loop may run again
	limit := max(m.cfg.Session, m.client.cfg.RequestTimeout)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	overdue := time.AfterFunc(limit, func() {
		cancel(&Error{Op: "leave", Code: connect.CodeUnavailable, Reason: malachiv1.Reason_UNAVAILABLE,
			Message: fmt.Sprintf("the group was unavailable for %v: uncommitted records are redelivered", limit)})
	})
	defer overdue.Stop()
	var flushErr error
	if m.cfg.Commit == CommitAuto && queryState(current, (*member.State).HasUnflushed) {
		if flushErr = current.confirmLease(ctx); flushErr == nil {
			overdue.Stop() // a slow flush must leave time for the commit
			flushErr = m.flushOutput(current)
			overdue.Reset(limit)
		}
	}
	if cause := queryState(current, (*member.State).Lost); cause != nil {
		m.reportLoss(cause)
		flushErr = nil
	}
	err := current.sendLeave(ctx)
	if endsMembership(err) || errors.Is(err, flushErr) {
		err = nil
	}
	return errors.Join(flushErr, err)
}

// resetMembership makes the next Poll a join.
func (m *Member) resetMembership() {
	old := m.current.Swap(&membership{
		client: m.client, topic: m.reader.topic, group: m.group, session: m.cfg.Session, epoch: time.Now(),
		state: member.New(member.Config{
			Session: storage.Time(m.cfg.Session), CommitEvery: storage.Time(m.cfg.CommitEvery),
			WorkTimeout: storage.Time(m.cfg.WorkTimeout),
			Manual:      m.cfg.Commit != CommitAuto, CanFlush: m.cfg.BeforeCommit != nil,
		}),
	})
	m.dropped = old != nil && queryState(old, (*member.State).HasUnflushed)
	m.assigned = Assigned{}
	m.lossReported = false
}

// flushIfOwner is flushOutput for callers outside the state machine's steps.
func (m *Member) flushIfOwner(ctx context.Context, current *membership) error {
	if err := current.confirmLease(ctx); err != nil {
		return err
	}
	return m.flushOutput(current)
}

func (m *Member) flushOutput(current *membership) (err error) {
	if m.cfg.BeforeCommit != nil {
		err = m.cfg.BeforeCommit()
		if err == nil && m.clears != m.client.unobserved.clears.Load() &&
			queryState(current, (*member.State).HasUnflushed) {
			err = errFailureCleared
		}
	}
	current.updateState(func(s *member.State) { s.EndFlush(current.readClock(), err) })
	if errors.Is(err, ErrRecordFailed) { // a later flush must not commit the records whose output is lost
		m.rewindPosition(current)
	}
	return err
}

func (m *Member) rewindPosition(current *membership) {
	if queryState(current, (*member.State).Rewind) && m.cfg.OnLost != nil {
		m.cfg.OnLost(ErrRewound)
	}
}

// reportLoss notifies the application, once per membership.
func (m *Member) reportLoss(cause error) {
	if m.lossReported {
		return
	}
	m.lossReported = true
	if m.cfg.OnLost != nil {
		m.cfg.OnLost(cause)
		return
	}
	m.client.warn("a group member lost its ranges; uncommitted records are redelivered",
		"topic", m.reader.topic, "group", m.group, "error", cause)
}

func (m *Member) reportAssignment(a *malachiv1.Assignment) {
	now := Assigned{Members: int(a.GetMembers()), Coming: int(a.GetComing())}
	for _, r := range a.GetRanges() {
		if !r.GetLeaving() {
			now.Ranges++
		}
	}
	if now != m.assigned {
		m.assigned = now
		if m.cfg.OnAssign != nil {
			m.cfg.OnAssign(now)
		}
	}
}

func (m *Member) describeGroup(ctx context.Context) (*malachiv1.DescribeGroupResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, m.client.cfg.RequestTimeout)
	defer cancel()
	g, err := m.client.groups.DescribeGroup(ctx, &malachiv1.DescribeGroupRequest{Topic: m.reader.topic, Group: m.group})
	if err != nil {
		return nil, AsError("describe group", err)
	}
	return g, nil
}
