package records

import (
	"context"
	"errors"
	"math"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/shell"
)

// leaveTimeout bounds the final commit and leaving the group.
const leaveTimeout = 5 * time.Second

// checkGroup rejects flags that need, or conflict with, --group.
func (f *consumeFlags) checkGroup(given func(flag string) bool) error {
	f.fromGiven = given("from")
	switch {
	case given("group") && f.group == "", given("cursor-file") && f.cursorFile == "":
		return exit.Usage("--group or --cursor-file is empty: everything would be read again each time")
	case f.group == "" && (f.member != "" || f.session != 0 || f.workTimeout != 0):
		return exit.Usage("--member, --session and --work-timeout are for a consumer group: name it with --group")
	case f.group == "":
		return nil
	case isOffset(f.from), isOffset(f.until):
		return exit.Usage("PARTITION@OFFSET and --group are mutually exclusive: a group reads all partitions")
	case f.session != 0 && (f.session < time.Second || f.session > 10*time.Minute):
		return exit.Usage("--session %v: want 1s to 10m", f.session)
	case f.merge.Value != "" && f.workTimeout != 0:
		return exit.Usage("--work-timeout and --merge are mutually exclusive: sorting would count as a stall")
	case f.cursorFile != "":
		return exit.Usage(
			"--cursor-file and --group are mutually exclusive: the group stores its position in the cluster")
	}
	return nil
}

// readGroup joins the group in each topic, and consumes until all members finish or one fails. A
// record counts as processed once it is written.
func readGroup(ctx context.Context, topics []string, f consumeFlags, template reader) ([]*reader, error) {
	// A closed pipe must not end the process before its members have left.
	closed := make(chan os.Signal, 1)
	signal.Notify(closed, syscall.SIGPIPE)
	var readers []*reader
	var all errgroup.Group
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	var sorting sync.WaitGroup
	sorting.Add(len(topics))
	for _, topic := range topics {
		r := template.forTopic(ctx, topic)
		r.warnIfFromIgnored(ctx, f)
		members := 0
		cfg := client.GroupConfig{
			From: template.config.From, Until: template.config.Until, ExitAtEnd: f.exitAtEnd, FailOnGap: f.failOnGap,
			Name: f.member, Session: f.session, WorkTimeout: f.workTimeout, IDs: template.config.IDs,
			OnLost: func(cause error) {
				terminal.Say(r.std.Err, "malachi: group %s: lost the ranges of %s: %v", f.group, topic, cause)
			},
			OnGap: r.reportGap,
			OnAssign: func(a client.Assigned) {
				members = a.Members
				r.reportAssignment(f.group, a)
			},
			BeforeCommit: func() error {
				err := r.flush()
				if err != nil {
					abort(err)
				}
				return err
			},
		}
		allowOutput := sync.OnceFunc(sorting.Done)
		if f.merge.Value != "" {
			cfg = r.commitAfterSorting(ctx, cfg, abort, allowOutput, sorting.Wait)
		}
		m, err := r.session.ConsumeGroup(topic, f.group, cfg)
		if err != nil {
			return nil, exit.AsUsage(err)
		}
		readers = append(readers, &r)
		all.Go(func() error {
			defer allowOutput()
			err := r.readMember(ctx, m, abort)
			if err == nil && members > 1 {
				terminal.Say(r.std.Err,
					"malachi: the ranges of other members may have unread records: see %s",
					shell.FormatGroupCommand("describe", topic, f.group))
			}
			return err
		})
	}
	err := all.Wait()
	signal.Reset(syscall.SIGPIPE)
	return readers, err
}

// commitAfterSorting adapts cfg to --merge: nothing is written or committed until the members of
// all topics have called allowOutput, or at all after a failure.
func (r *reader) commitAfterSorting(
	ctx context.Context, cfg client.GroupConfig, abort func(error), allowOutput, awaitOthers func(),
) client.GroupConfig {
	sorted := cfg
	sorted.CommitEvery = math.MaxInt64
	sorted.OnLost = abort // rejoining would add every buffered record a second time
	sorted.OnAssign = func(a client.Assigned) {
		cfg.OnAssign(a)
		if a.Members > 1 {
			allowOutput() // two processes could otherwise wait for each other's ranges
			terminal.Say(r.std.Err, "malachi: with other members, --merge sorts only the records between two commits")
		}
	}
	sorted.BeforeCommit = func() error {
		allowOutput()
		awaitOthers()
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		return cfg.BeforeCommit()
	}
	return sorted
}

// warnIfFromIgnored warns if --from was given for an existing group.
func (r *reader) warnIfFromIgnored(ctx context.Context, f consumeFlags) {
	if !f.fromGiven {
		return
	}
	if _, err := r.session.Groups().DescribeGroup(ctx, &malachiv1.DescribeGroupRequest{
		Topic: r.topic, Group: f.group,
	}); err == nil {
		terminal.Say(r.std.Err, "malachi: --from is ignored because the group exists. "+
			"To move it, run %s", shell.FormatGroupCommand("reset", r.topic, f.group, "--to", f.from))
	}
}

// readMember writes records until the iteration ends or -n is reached, then leaves the group.
func (r *reader) readMember(ctx context.Context, m *client.Member, abort func(error)) (err error) {
	defer func() {
		if err != nil {
			abort(err) // before Leave, which would flush an incomplete --merge
		}
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
		defer cancel()
		if leaveErr := m.Leave(ctx); !errors.Is(leaveErr, err) {
			err = errors.Join(err, leaveErr)
		}
	}()
	for record, failure := range m.Records(ctx) {
		enough, err := r.writeItem(record, failure)
		switch {
		case enough:
			return commitWritten(ctx, m)
		case err != nil && failure != nil && ctx.Err() != nil:
			_ = commitWritten(ctx, m) // an interrupt never cuts a record short; Leave reports a failure
			return err
		case err != nil:
			return err
		}
	}
	return nil
}

// commitWritten commits up to and including the latest record, even after an interrupt.
func commitWritten(ctx context.Context, m *client.Member) error {
	if ctx.Err() != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
		defer cancel()
	}
	return m.Commit(ctx)
}

func (r *reader) reportAssignment(group string, a client.Assigned) {
	switch {
	case a.Ranges == 0 && a.Coming == 0 && a.Members > 1:
		// Only the broker knows the remedy: the topic may have partitions, or have split already.
		terminal.Say(r.std.Err, "malachi: group %s has more members than ranges of %s to read now, "+
			"so this one is idle; see %s", group, r.topic, shell.FormatGroupCommand("describe", r.topic, group))
	case a.Ranges == 0:
		terminal.Say(r.std.Err, "malachi: group %s: waiting for other members to release %s of %s",
			group, terminal.Count(int64(a.Coming), "range"), r.topic)
	default:
		terminal.Say(r.std.Err, "malachi: group %s: reading %s of %s as one of %s",
			group, terminal.Count(int64(a.Ranges), "range"), r.topic, terminal.Count(int64(a.Members), "member"))
	}
}

// reportGroupProgress prints the number of records consumed. A failure may have prevented the last
// commit.
func (r *reader) reportGroupProgress(group string, failed bool) {
	at := "after them"
	if failed {
		at = "at its last commit, and may read some of them again"
	}
	terminal.Say(r.std.Err, "malachi: read %s of %s; group %s resumes %s",
		terminal.Count(r.n, "record"), r.topic, group, at)
}
